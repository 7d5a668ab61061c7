//! Carries out each confirmation once, however often a browser submits it.

use std::collections::VecDeque;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::command::Ending;

/// The maximum number of submissions that are remembered. For an older one, the version in its form prevents a repeat.
const REMEMBERED_MAX: usize = 256;

/// The hash of the login, the action, the object and the form.
type Key = [u8; 32];
type SharedEnding = Shared<BoxFuture<'static, Ending>>;

#[derive(Default)]
pub(crate) struct Submissions(Mutex<VecDeque<(Key, SharedEnding)>>);

impl Submissions {
    /// Runs `work`, unless the same submission is in progress or has made its change. All callers get the same result.
    pub(super) fn once(&self, key: Key, work: impl Future<Output = Ending> + Send + 'static) -> SharedEnding {
        let mut all = self.0.lock();
        // A submission that has changed nothing may be tried again.
        all.retain(|(_, result)| result.peek().is_none_or(|ending| matches!(ending, Ending::Done(_))));
        if let Some((_, result)) = all.iter().find(|(known, _)| *known == key) {
            return result.clone();
        }

        // A second click closes the connection of the first, which must not cancel the work halfway.
        let result = work.boxed().shared();
        tokio::spawn(result.clone());

        if all.len() == REMEMBERED_MAX {
            all.pop_front();
        }
        all.push_back((key, result.clone()));
        result
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::sync::oneshot;

    use super::*;

    fn done(warning: &str) -> Ending {
        Ending::Done(vec![warning.to_owned()])
    }

    #[tokio::test]
    async fn repeats_get_the_first_result_even_if_its_caller_has_left() {
        let submissions = Submissions::default();
        let (finish, finished) = oneshot::channel();
        drop(submissions.once([1; 32], async { finished.await.unwrap() }));

        let concurrent = submissions.once([1; 32], ready(done("second")));
        finish.send(done("first")).unwrap();
        assert_eq!(concurrent.await, done("first"));
        assert_eq!(submissions.once([1; 32], ready(done("third"))).await, done("first"));
        assert_eq!(submissions.once([2; 32], ready(done("other"))).await, done("other"));
    }

    #[tokio::test]
    async fn submission_without_a_change_can_be_tried_again() {
        let submissions = Submissions::default();
        submissions.once([1; 32], ready(Ending::Failed("no majority".to_owned()))).await;
        assert_eq!(submissions.once([1; 32], ready(done("second"))).await, done("second"));
    }
}

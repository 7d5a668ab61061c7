//! Tests the ejection rules with a simulated clock.

use super::*;

const SECOND: Duration = Duration::from_secs(1);
/// The time between two requests, at 50 requests per second.
const STEP: Duration = Duration::from_millis(20);

/// A route whose tasks get requests in turn. A task's number is also its port.
struct Route {
    outliers: Outliers,
    count: u16,
    next: u16,
    start: Instant,
    now: Instant,
}

fn address(number: u16) -> SocketAddr {
    ([127, 0, 0, 1], number).into()
}

fn tasks(count: u16) -> Vec<Task> {
    (0..count).map(|number| crate::tests::task(address(number), number.into())).collect()
}

fn source(client: u8, path: &str) -> Source {
    Source::new([192, 0, 2, client].into(), &Method::GET, path)
}

fn page() -> Source {
    source(0, "/")
}

impl Route {
    fn new(count: u16) -> Self {
        let now = Instant::now();
        let mut outliers = Outliers::new(5 * SECOND);
        outliers.set_tasks(&tasks(count), Ejects::Outliers, now);
        Self { outliers, count, next: 0, start: now, now }
    }

    /// Sends requests for this time. Returns the second in which each failed request was sent.
    fn run(&mut self, seconds: u32, mut fails: impl FnMut(u16) -> bool) -> Vec<u64> {
        let mut failed = Vec::new();
        for _ in 0..seconds * 50 {
            let mut in_turn = (0..self.count).map(|offset| (self.next + offset) % self.count);
            let task = in_turn.find(|task| !self.outliers.is_avoided(address(*task), self.now)).unwrap();
            self.next = task + 1;

            self.outliers.record_choice(address(task), self.now);
            if fails(task) {
                self.outliers.record_failure(address(task), Some(page()), Failure::Status, self.now, self.now);
                failed.push((self.now - self.start).as_secs());
            } else {
                self.outliers.record_success(address(task), page(), self.now);
            }
            assert!(self.outliers.ejected <= usize::from(self.count / 2));
            self.now += STEP;
        }
        failed
    }

    /// Lets the first task fail these requests.
    fn fail(&mut self, failure: Failure, sources: impl Iterator<Item = Source>) {
        for source in sources {
            self.outliers.record_failure(address(0), Some(source), failure, self.now, self.now);
        }
    }

    /// Lets a client leave the first task after this time.
    fn leave(&mut self, path: &str, waited: Duration) -> Departure {
        self.now += waited;
        self.outliers.record_departure(address(0), source(0, path), self.now - waited, self.now)
    }

    fn reported(&self, is_wanted: fn(&FailingTask) -> bool) -> Vec<u8> {
        let failing = self.outliers.failing(&Default::default(), self.now);
        failing.into_iter().filter(is_wanted).map(|task| task.id[0]).collect()
    }

    fn ejected(&self) -> Vec<u8> {
        self.reported(|task| task.is_ejected)
    }

    fn outliers(&self) -> Vec<u8> {
        self.reported(|_| true)
    }
}

/// Returns a function that is true with this probability. Its sequence is the same in every run.
fn chance(percent: u64) -> impl FnMut() -> bool {
    let mut state = 1_u64;
    move || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % 100 < percent
    }
}

#[test]
fn delays_double_up_to_a_minute() {
    let mut route = Route::new(3);
    assert_eq!(route.run(200, |task| task == 1), [0, 0, 0, 0, 0, 5, 15, 35, 75, 135, 195]);
    assert_eq!(route.ejected(), [1]);
}

#[test]
fn task_is_reported_until_it_recovers() {
    let mut route = Route::new(3);
    route.run(1, |task| task == 1);
    route.now += 60 * SECOND;
    assert_eq!(route.outliers(), [1], "nothing shows that the task has recovered");

    route.run(1, |_| false);
    assert_eq!((route.ejected(), route.outliers()), (vec![], vec![1]));
    route.run(10, |_| false);
    assert_eq!(route.reported(|_| true), [0; 0]);
}

#[test]
fn relapse_continues_with_the_next_delay() {
    for (healthy_seconds, expected) in [(10, 10), (700, 5)] {
        let mut route = Route::new(3);
        route.run(1, |task| task == 1);
        route.run(healthy_seconds, |_| false);

        let failed = route.run(12, |task| task == 1);
        assert_eq!(failed[5] - failed[4], expected);
    }
}

#[test]
fn at_most_half_are_ejected() {
    let mut route = Route::new(5);
    route.run(1, |task| task < 3);
    assert_eq!((route.ejected(), route.outliers()), (vec![0, 1], vec![0, 1, 2]));

    let mut fewer = tasks(5);
    fewer.drain(2..4);
    route.outliers.set_tasks(&fewer, Ejects::Outliers, route.now);
    assert_eq!(route.ejected(), [0]);

    route.outliers.set_tasks(&tasks(1), Ejects::Outliers, route.now);
    assert_eq!(route.outliers(), [0; 0]);
}

#[test]
fn tasks_that_fail_alike_are_not_ejected() {
    for count in [1, 2, 3, 20] {
        for percent in [2, 10, 20, 50, 80, 100] {
            let mut route = Route::new(count);
            let mut fails = chance(percent);
            for _ in 0..120 {
                route.run(1, |_| fails());
                assert_eq!(route.outliers(), [0; 0], "{count} tasks that fail {percent} %");
            }
        }
    }
}

#[test]
fn ejection_ends_when_the_others_fail_too() {
    let mut route = Route::new(3);
    route.run(1, |task| task == 1);
    route.run(1, |_| true);
    assert_eq!(route.outliers(), [0; 0]);

    route.run(5, |task| task == 1);
    assert_eq!(route.ejected(), [1]);
}

#[test]
fn task_that_fails_half_of_its_requests_is_ejected_despite_other_errors() {
    let mut route = Route::new(3);
    let mut fails = chance(2);
    let mut is_even = false;
    route.run(5, |task| {
        is_even ^= task == 1;
        if task == 1 { is_even } else { fails() }
    });
    assert_eq!(route.ejected(), [1]);
}

#[test]
fn new_task_does_not_inherit_the_ejection_of_its_address() {
    let mut route = Route::new(3);
    route.run(1, |task| task == 1);

    let mut next = tasks(3);
    route.outliers.set_tasks(&next, Ejects::Outliers, route.now);
    assert_eq!(route.ejected(), [1]);

    next[1].id = [9; 16];
    route.outliers.set_tasks(&next, Ejects::Outliers, route.now);
    assert!(!route.outliers.has_ejected());
}

#[test]
fn open_requests_do_not_lengthen_the_delay_and_one_trial_runs_at_a_time() {
    let Route { mut outliers, start, .. } = Route::new(3);
    for _ in 0..20 {
        outliers.record_failure(address(1), Some(page()), Failure::Hang, start, start + SECOND);
    }

    let due = start + 6 * SECOND;
    assert!(!outliers.is_avoided(address(1), due));
    outliers.record_choice(address(1), due);
    assert!(outliers.is_avoided(address(1), due + SECOND));
}

#[test]
fn refused_connections_count_once_a_second_after_the_start() {
    let mut route = Route::new(3);
    let mut refuse_for = |seconds: u32| {
        for _ in 0..seconds * 50 {
            route.outliers.record_failure(address(1), None, Failure::Connection, route.now, route.now);
            route.now += STEP;
        }
        route.ejected()
    };

    assert_eq!(refuse_for(303), [0; 0]);
    assert_eq!(refuse_for(2), [1]);
}

#[test]
fn report_ends_without_further_requests() {
    let mut route = Route::new(3);
    route.run(1, |task| task == 1);
    route.now += 120 * SECOND;
    assert_eq!(route.outliers(), [0; 0]);
}

#[test]
fn one_client_or_one_path_does_not_eject_a_task_that_serves_others() {
    let mut route = Route::new(2);
    route.run(1, |_| false);
    route.fail(Failure::Status, (1..30).map(|client| source(client, "/broken")));
    assert_eq!(route.outliers(), [0; 0]);

    route.run(5, |_| false);
    route.fail(Failure::Status, (1..30).map(|item| source(1, &format!("/{item}"))));
    assert_eq!(route.outliers(), [0; 0]);

    route.fail(Failure::Status, (2..8).map(|client| source(client, &format!("/{client}"))));
    assert_eq!(route.ejected(), [0]);
}

#[test]
fn task_is_ejected_if_several_clients_fail_on_a_path_that_other_tasks_serve() {
    let mut route = Route::new(2);
    route.run(1, |_| false);
    route.outliers.record_success(address(1), source(0, "/api"), route.now);
    route.fail(Failure::Status, (1..7).map(|client| source(client, "/api")));
    assert_eq!(route.ejected(), [0]);
}

#[test]
fn path_that_works_nowhere_does_not_eject_a_new_task() {
    let mut route = Route::new(2);
    route.outliers.record_success(address(1), page(), route.now);
    route.fail(Failure::Status, [source(1, "/broken"); 99].into_iter());
    assert_eq!(route.outliers(), [0; 0]);
}

#[test]
fn sticky_task_is_ejected_only_if_it_does_not_answer() {
    let mut route = Route::new(2);
    route.outliers.set_tasks(&tasks(2), Ejects::SilentTasks, route.now);
    route.fail(Failure::Status, [page(); 9].into_iter());
    assert_eq!((route.ejected(), route.outliers()), (vec![], vec![0]));

    route.fail(Failure::Hang, [page(); 5].into_iter());
    assert_eq!(route.ejected(), [0]);
}

#[test]
fn one_request_of_a_silent_task_is_watched() {
    let mut route = Route::new(2);
    assert_eq!(route.leave("/", STEP), Departure::Harmless);
    route.outliers.record_success(address(0), page(), route.now + STEP);
    assert_eq!(route.leave("/", SECOND), Departure::Harmless);

    assert_eq!([(); 2].map(|()| route.leave("/", SECOND)), [Departure::Watch, Departure::Pending]);
    let watched = route.outliers.end_watch(address(0));
    route.fail(Failure::Hang, watched.into_iter());
    assert_eq!(route.leave("/", SECOND), Departure::Hang);

    route.outliers.record_success(address(0), page(), route.now);
    assert_eq!(route.leave("/", SECOND), Departure::Watch);
}

#[test]
fn long_poll_is_harmless_even_if_it_never_gets_an_answer() {
    let mut route = Route::new(2);
    route.run(1, |_| false);
    assert_eq!([(); 9].map(|()| route.leave("/poll", 30 * SECOND)), [Departure::Harmless; 9]);
    assert_eq!(route.leave("/other", SECOND), Departure::Watch);
}

//! The cards of the current problems.

use askama::Template;
use shoal_api::escape::short_line;
use shoal_api::problems::{Problem, ProblemKind, SubjectKind};

use super::{Command, DETAIL_BYTES_MAX, Few, Prose, Time, page_of, tone_of};
use crate::pages::Context;

/// The maximum number of problems, and of the effects of each.
const SHOWN_MAX: usize = 20;

/// Problems, each with its cause and its next step.
#[derive(Template)]
#[template(path = "widgets/problems.html")]
pub(crate) struct Problems {
    items: Vec<Card>,
    more: usize,
}

impl askama::filters::HtmlSafe for Problems {}

struct Card {
    tone: &'static str,
    code: &'static str,
    summary: String,
    /// The page of the affected object.
    link: String,
    began: Option<Time>,
    cause: Prose,
    /// One line for each of the first effects.
    effects: Few<Prose>,
    advice: Prose,
    command: Command,
    /// The name and the address of each page that shows details.
    pages: Vec<(&'static str, String)>,
}

impl Problems {
    pub(crate) fn new<'a>(context: &Context<'_>, problems: impl Iterator<Item = &'a Problem>) -> Self {
        let log = context.history.problems();
        let mut problems = problems.fuse();
        let items = problems.by_ref().take(SHOWN_MAX).map(|problem| Card::new(problem, log.began_ms(problem)));
        Self { items: items.collect(), more: problems.count() }
    }

    /// Returns the problems of the object that has this page.
    pub(crate) fn of_page(context: &Context<'_>, page: &str) -> Self {
        let all = context.snapshot.problems.iter();
        Self::new(context, all.filter(|problem| page_of(problem).as_deref() == Some(page)))
    }
}

impl Card {
    fn new(problem: &Problem, began_ms: Option<u64>) -> Self {
        let subject = &problem.subject;
        let mut pages = Vec::new();
        if problem.kind == ProblemKind::RouteFailing {
            pages.push(("Failed requests", format!("/requests?of={subject}&errors=on")));
        }
        if problem.kind.subject_kind() == SubjectKind::Service {
            pages.push(("Logs", format!("/logs?of={subject}")));
        }

        let prose = |text: &str| Prose(short_line(text, DETAIL_BYTES_MAX));
        let effects = problem.effects.iter().map(|effect| prose(&format!("{}: {}", effect.summary, effect.cause)));
        Self {
            tone: tone_of(problem.kind),
            code: problem.kind.word(),
            summary: problem.summary.clone(),
            link: page_of(problem).unwrap_or_default(),
            began: began_ms.map(Time::at),
            cause: prose(&problem.cause),
            effects: Few::new(effects, SHOWN_MAX),
            advice: prose(&problem.advice),
            command: Command(problem.command.clone()),
            pages,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::problem;

    fn render(problem: &Problem) -> String {
        Problems { items: vec![Card::new(problem, Some(0))], more: 0 }.to_string()
    }

    #[test]
    fn card_has_an_age_code_and_links() {
        let html = render(&Problem { cause: "Run `<b>` <i>".to_owned(), ..problem(ProblemKind::RouteFailing, "web") });

        for part in ["Run <code>&#60;b&#62;</code> &#60;i&#62;", "Began <span", "/logs?of=web", "/requests?of=web"] {
            assert!(html.contains(part), "no {part} in {html}");
        }
    }

    #[test]
    fn problem_of_a_service_links_to_its_logs() {
        for kind in [ProblemKind::UpdatePaused, ProblemKind::UpdateRolledBack, ProblemKind::OutOfMemory] {
            assert!(render(&problem(kind, "web")).contains("/logs?of=web"), "{kind:?}");
        }
        assert!(!render(&problem(ProblemKind::NodeDown, "node1")).contains("/logs"));
    }
}

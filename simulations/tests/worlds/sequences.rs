//! Checks the explorer itself: its search, its notation, and the list of known failures.

use std::assert_matches;

use shoal_simulations::sequences::{
    self, Failure, Family, Harm, Layout, Pattern, Rule, Search, Sequence, SequenceError,
};

fn known_failures() -> Vec<Pattern> {
    Pattern::parse_list(&std::fs::read_to_string("known-failures.txt").expect("the list exists"))
        .expect("the list is valid")
}

fn sequence(text: &str) -> Sequence {
    text.parse().expect("the sequence is valid")
}

#[test]
fn single_steps_have_only_known_failures() {
    let known = known_failures();
    let search = Search {
        layout: Layout::TwoManagers,
        family: Family::Releases,
        depth: 1,
        hurried_depth: 1,
        is_basic: false,
        seed: 1,
    };
    let findings = search.run();

    assert!(findings.sequences > 20, "only {} sequences ran", findings.sequences);
    for failure in &findings.failures {
        assert!(known.iter().any(|pattern| pattern.matches(failure)), "{}: {}", failure.sequence, failure.harm.text);
    }
}

#[test]
fn replay_prints_the_commands_and_repeats_exactly() {
    let sequence = sequence("two-managers deploy+ power-cut:1 rollback");
    let replay = || sequences::replay(&sequence, 1, true).expect("all steps apply").transcript;

    let transcript = replay();
    assert_eq!(transcript[0], "node0$ RELEASE=2 shoal stack deploy --detach -c shop.yml shop");
    assert!(transcript.contains(&"# Cut the power of node1.".to_owned()), "{transcript:#?}");
    assert!(transcript.iter().any(|line| line.ends_with("shop_db.1 on node1 (release 1) is gone")), "{transcript:#?}");
    assert_eq!(transcript, replay());
}

#[test]
fn services_with_local_data_return_with_their_machine() {
    let replay = sequences::replay(&sequence("three-managers power-cut:2 boot:2"), 1, true).expect("all steps apply");
    let transcript = replay.transcript;
    assert!(replay.failures.is_empty(), "{transcript:#?}");

    for service in ["shop_db", "shop_queue", "shop_wiki"] {
        let starts: Vec<_> = transcript.iter().filter(|it| it.contains(service) && it.ends_with("works")).collect();
        assert!(!starts.is_empty() && starts.iter().all(|line| line.contains("on node2")), "{transcript:#?}");
    }
}

/// These sequences are longer than those of the search in CI.
#[test]
fn fixed_sequences_break_no_rule() {
    for (seed, text) in [
        (1, "one-node canary scale-up promote+ rollback"),
        (1, "one-node deploy-crashing deploy-again stack-rollback"),
        (17_991_672_000_093, "two-managers scale-down scale-to-0 deploy-flaky scale-down rollback"),
        (395, "manager-and-worker pause:1 pause:0+ pause:1"),
        (124, "three-managers deploy-crashing stack-rollback+ partition:2"),
        (485, "three-managers shutdown:0,1 partition:2 failover boot:0,1"),
        (1, "two-managers drain:0 deploy-crashing+ replace-config"),
        (1, "two-managers deploy-crashing deploy+ stack-rollback"),
        (1, "two-managers canary promote+ restart-daemon:0"),
        (1, "two-managers canary pause:1+ scale-down"),
        (1, "three-managers partition:0 power-cut:1,2+ failover"),
        (1, "three-managers update+ power-cut:0,1 boot:0,1"),
        (1, "three-managers deploy-flaky+ partition:2 heal"),
        (1, "three-managers deploy-typo stack-rollback+ partition:1"),
        (1, "three-managers power-cut:0,1+ remove-node:0 remove-node:1"),
        (1, "manager-and-worker canary scale-down+ drain:1"),
        (1_799_400_336, "three-managers power-cut:0,1 pause:2+ boot:0,1"),
    ] {
        let replay = sequences::replay(&sequence(text), seed, false).expect("all steps apply");
        assert!(replay.failures.is_empty(), "{:#?}", replay.transcript);
    }
}

#[test]
fn invalid_sequences_are_rejected() {
    for (text, error) in [
        ("", SequenceError::Layout),
        ("deploy", SequenceError::Layout),
        ("one-node deploy:0", SequenceError::Nodes("deploy:0".to_owned())),
        ("one-node reboot", SequenceError::Nodes("reboot".to_owned())),
        ("one-node power-cut:3", SequenceError::Nodes("power-cut:3".to_owned())),
        ("one-node deploy+", SequenceError::Hurried),
        ("one-node deploy+ deploy+ deploy", SequenceError::Hurried),
        ("one-node deploy reboot:0 deploy reboot:0", SequenceError::NoFamily),
    ] {
        assert_eq!(text.parse::<Sequence>().expect_err(text), error);
    }
    assert_matches!("one-node explode".parse::<Sequence>(), Err(SequenceError::Step { .. }));

    let error = sequences::replay(&sequence("one-node boot:0"), 1, false).expect_err("the machine is running");
    assert_eq!(error, SequenceError::DoesNotApply("boot:0".to_owned()));
}

#[test]
fn known_failure_needs_its_rule_subject_layout_and_order() {
    let patterns = Pattern::parse_list("# cause\n\nno-downgrade db|web: one-node deploy reboot|boot").expect("valid");
    let matches = |rule, subject, text| {
        let harm = Harm { rule, subject, text: String::new() };
        patterns[0].matches(&Failure { sequence: sequence(text), seed: 1, harm })
    };

    assert!(matches(Rule::NoDowngrade, "web", "one-node deploy+ scale-up reboot:0"));
    assert!(!matches(Rule::OneWriter, "web", "one-node deploy reboot:0"));
    assert!(!matches(Rule::NoDowngrade, "cache", "one-node deploy reboot:0"));
    assert!(!matches(Rule::NoDowngrade, "web", "two-managers deploy reboot:0"));
    assert!(!matches(Rule::NoDowngrade, "web", "one-node reboot:0 deploy"));

    for line in ["no-downgrade db:", "no-downgrade: deploy", "no-rule db: deploy", "no-downgrade db: explode"] {
        assert!(Pattern::parse_list(line).is_err(), "{line}");
    }
}

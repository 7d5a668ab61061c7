//! Checks that whole runs pass, that they are reproducible, and that a broken cluster is caught.

use shoal_simulations::options::{Fault, Options, Sabotage};
use shoal_simulations::report::{Outcome, Report};
use shoal_simulations::run;
use shoal_simulations::script::Script;

/// Returns options that need no released core, because the tests are built without them.
fn options(seed: u64, nodes: usize, faults: &[Fault]) -> Options {
    let mut options = Options::draw(seed, nodes);
    options.faults = faults.iter().copied().collect();
    options.current_only = true;
    options
}

fn run(options: Options) -> Report {
    run::run(&Script::drawn(options))
}

#[test]
fn small_world_survives_every_fault() {
    let mut options = options(3, 5, Fault::all());
    options.survivor = true;
    let report = run(options);

    assert_eq!(report.outcome, Outcome::Passed, "{report}");
    assert!(report.counts.iter().any(|(what, count)| *what == "writes acknowledged" && *count > 10), "{report:?}");
    assert!(report.survived.is_some());
}

#[test]
fn slots_stay_with_their_own_volumes() {
    for seed in 1..=2 {
        let mut options = options(seed, 4, &[Fault::Crash, Fault::Partition]);
        options.slot_volumes = true;
        let report = run(options);

        assert_eq!(report.outcome, Outcome::Passed, "{report}");
        assert!(report.counts.iter().any(|(what, _)| what.contains("their own volumes")), "{report:?}");
    }
}

#[test]
fn same_seed_gives_same_trace() {
    let every = Fault::all();
    assert_eq!(run(options(11, 4, every)).hash, run(options(11, 4, every)).hash);
    assert_ne!(run(options(11, 4, every)).hash, run(options(12, 4, every)).hash);
}

#[test]
fn recorded_run_reproduces_its_trace() {
    let script = Script::drawn(options(7, 4, &[Fault::Crash, Fault::Loss, Fault::Hostile, Fault::Drift]));
    let text = toml::to_string(&script).expect("the script serializes");
    let read: Script = toml::from_str(&text).expect("the script parses");
    assert_eq!(run::run(&read.with_generated_steps()).hash, run::run(&script).hash);
}

/// Checks that a run with scheduled jobs passes, and that some of their ticks ran.
fn assert_ticks_ran(report: &Report) {
    assert_eq!(report.outcome, Outcome::Passed, "{report}");
    assert!(report.counts.iter().any(|(what, _)| *what == "ticks of scheduled jobs that ran"), "{report:?}");
}

#[test]
fn scheduled_jobs_survive_faults() {
    for (seed, faults) in [
        (1, &[Fault::Exit, Fault::Loss][..]),
        (2, &[Fault::Crash, Fault::PowerLoss, Fault::Pause]),
        (3, &[Fault::Partition, Fault::Jump, Fault::Drift]),
    ] {
        let mut options = options(seed, 3, faults);
        options.add_schedules();
        options.survivor = true;
        assert_ticks_ran(&run(options));
    }
}

#[test]
fn both_sides_of_a_partition_start_the_same_run() {
    let script = Script::read("regressions/a-tick-runs-once-in-a-split.toml".as_ref()).expect("the script is valid");
    let report = run::run(&script);

    assert_ticks_ran(&report);
    let repeated = "tasks of jobs that did what another had done";
    assert!(report.counts.iter().any(|(what, _)| *what == repeated), "{report:?}");
}

fn caught(sabotage: Sabotage) -> String {
    let mut options = options(5, 5, &[Fault::Crash]);
    options.sabotage = Some(sabotage);
    options.safety_s = 60;

    let report = run(options);
    assert_ne!(report.outcome, Outcome::Passed, "{sabotage:?} went unnoticed");
    report.to_string()
}

#[test]
fn dropped_deltas_are_caught() {
    assert!(caught(Sabotage::DropDeltas).contains("agreement"));
}

#[test]
fn lost_records_are_caught() {
    assert!(caught(Sabotage::LoseRecords).contains("not on its disk"));
}

#[test]
fn unstopped_tasks_are_caught() {
    assert!(caught(Sabotage::KeepTasks).contains("nobody wants"));
}

#[test]
fn missing_timeouts_are_caught() {
    caught(Sabotage::NoTimeouts);
}

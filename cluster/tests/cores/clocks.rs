//! Tests that a node issues and deletes no credentials by a wrong clock. Jobs and canaries have their own tests.

use std::time::Duration;

use shoal_cluster::knowledge::{ClockCheck, Doubt};
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, Input, TrustCommand};

use crate::support::World;

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

fn add_token(world: &mut World, valid_ms: Option<u64>) -> Result<(), CommandError> {
    let command = TrustCommand::AddToken { manager: false, secret: Plain(vec![7; 16]), valid_ms, uses: Some(1) };
    world.apply(0, Command::Trust(command)).map(drop)
}

fn expiring_tokens(world: &World) -> usize {
    world.core(0).intent().trust().tokens().filter(|token| token.until_ms.is_some()).count()
}

fn certificate_end_ms(world: &World) -> u64 {
    world.core(0).intent().trust().certificate(&world.nodes[0].id).unwrap().until_ms
}

#[test]
fn lone_node_renews_soon_after_a_jump_and_deletes_later() {
    let mut world = World::settled(1);
    add_token(&mut world, Some(3_600_000)).unwrap();
    world.run(Duration::from_secs(10));
    let end_ms = certificate_end_ms(&world);

    world.clock_error_ms = YEAR_MS;
    world.run(Duration::from_secs(25));
    assert_eq!((certificate_end_ms(&world), expiring_tokens(&world)), (end_ms, 1));

    world.run(Duration::from_mins(1));
    assert!(certificate_end_ms(&world) > end_ms);
    assert_eq!(expiring_tokens(&world), 1);

    world.run(Duration::from_mins(10));
    assert_eq!(expiring_tokens(&world), 0);
}

#[test]
fn doubted_clock_sets_no_expiry_time() {
    let mut world = World::settled(1);
    world.clock_error_ms = YEAR_MS;
    assert_eq!(add_token(&mut world, Some(1_000)), Err(CommandError::ClockInDoubt(Doubt::ClockJumped)));
    assert_eq!(add_token(&mut world, None), Ok(()));

    world.clock_error_ms = 0;
    world.input(0, Input::ClockCheck(ClockCheck::Behind));
    assert_eq!(add_token(&mut world, Some(1_000)), Err(CommandError::ClockInDoubt(Doubt::ClockDisagrees)));
    world.input(0, Input::ClockCheck(ClockCheck::Pending));
    assert_eq!(add_token(&mut world, Some(1_000)), Ok(()));
}

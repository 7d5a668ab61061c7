//! Tests that logins, alert receivers and their deliveries reach all nodes and survive restarts.

use shoal_cluster::intent::model::monitoring::Login;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::io::NewReceiver;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, MonitoringCommand, ObjectId};

use crate::support::World;

#[test]
fn records_survive_restarts_and_deliveries_end_with_their_receiver() {
    let id = ObjectId([1; 16]);
    let name = ObjectName::new("hook").unwrap();
    let url = Plain(b"http://example.com".to_vec());
    let receiver = NewReceiver { id, name: name.clone(), format: "json".into(), host: "a".into(), url, delay_ms: 1 };
    let login = Login { id, user: "ada".into(), is_read_only: false, until_ms: u64::MAX, grant: None };
    let failure = MonitoringCommand::RecordDelivery { receiver: id, error: Some("refused".into()), retry_after_ms: 7 };

    let mut world = World::settled(2);
    for command in [MonitoringCommand::AddLogin(login), MonitoringCommand::AddReceiver(receiver), failure] {
        world.apply(0, Command::Monitoring(command)).unwrap();
    }
    world.run_until("the records arrive", |world| world.views(1).monitoring.deliveries.len() == 1 && world.agreed());

    world.crash(0);
    world.restart(1);
    let monitoring = &world.views(1).monitoring;
    assert_eq!([monitoring.logins.len(), monitoring.receivers.len()], [1, 1]);
    assert_eq!(monitoring.deliveries.get(&id.to_string()).unwrap().retry_after_ms, 7);

    world.apply(1, Command::Monitoring(MonitoringCommand::RemoveReceiver(name))).unwrap();
    assert!(world.views(1).monitoring.deliveries.is_empty());
}

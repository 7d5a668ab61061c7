//! Incidents in which one service reserves too much. Each machine has 8 GiB of memory.

use shoal_cluster::intent::model::service::{Mode, ServiceSpec};

use super::{Harm, Site, deploy, service};

const GIB: u64 = 1 << 30;

fn reserving(name: &str, replicas: usize) -> ServiceSpec {
    let mut spec = service(name);
    spec.replicas = replicas as u32;
    spec.reserved.memory_bytes = GIB;
    spec
}

pub(super) fn typing_error(site: &mut Site) -> Result<(), Harm> {
    raise_and_update(site, 900 * GIB)?;
    deploy(site, site.machines[1], &reserving("new", 1))?;
    site.model.running("new", 1).map(drop)
}

pub(super) fn greedy_service(site: &mut Site) -> Result<(), Harm> {
    raise_and_update(site, 8 * GIB)
}

/// Raises the reservation of a service that runs on every machine, and then updates another service.
fn raise_and_update(site: &mut Site, memory_bytes: u64) -> Result<(), Harm> {
    let operator = site.machines[0];
    let mut web = reserving("web", site.machines.len());
    if site.random.below(3) == 0 {
        web.mode = Mode::Global;
    }
    deploy(site, operator, &web)?;
    deploy(site, operator, &reserving("api", 1))?;

    // It does no harm if this command fails.
    let _ = site.update(operator, "web", |spec| spec.reserved.memory_bytes = memory_bytes);
    site.wait(5)?;
    site.update(operator, "api", |spec| spec.task.force_update += 1)?;
    site.wait(30)?;

    site.model.running("web", site.machines.len())?;
    if site.model.running("api", 1)?[0].1.spec.force_update == 0 {
        return Err(Harm::ChangeLost("api".to_owned()));
    }
    Ok(())
}

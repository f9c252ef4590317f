//! Allocates the devices that a container requests from device plugins. The container keeps them until its pod ends.

use std::collections::BTreeSet;

use quilt_values::quantity::Quantity;

use crate::control_plane::events::EventType;
use crate::plugins::devices::Allocation;
use crate::pod::Container;
use crate::runtime::{ContainerConfig, Mount, StartError, StartReason};
use crate::supervisor::observation::Progress;
use crate::supervisor::record::{PodState, Slot};

/// Allocates and prepares the devices of a container. Fails while a plugin is absent or has too few healthy devices.
pub(super) async fn allocate(
    state: &PodState,
    slot: Slot,
    container: &Container,
) -> Result<Vec<Allocation>, StartError> {
    let plugins = &state.pods.plugins;
    let mut all = Vec::new();

    for (resource, amount) in container.resources.limits.iter().filter(|(resource, _)| plugins.provides(resource)) {
        let count = Quantity::from_value(amount).ok().and_then(|amount| usize::try_from(amount.value()).ok());
        let Some(count) = count.filter(|count| *count > 0) else { continue };

        let allocation = async {
            let allocation = find_or_allocate(state, slot, resource, count).await?;
            plugins.prepare(resource, &allocation).await?;
            Ok::<_, String>(allocation)
        };

        match Box::pin(allocation).await {
            Ok(allocation) => all.push(allocation),
            Err(why) => {
                let message = format!("cannot allocate {resource}: {why}");
                state.report_for(container, EventType::Warning, "Failed", &message);
                return Err(StartError { reason: StartReason::Creating, message });
            }
        }
    }

    Ok(all)
}

/// Returns the devices that the container had before its restart, or allocates devices that no active pod has.
async fn find_or_allocate(state: &PodState, slot: Slot, resource: &str, count: usize) -> Result<Allocation, String> {
    if let Some(known) = state.container(slot).devices.remove(resource) {
        return Ok(known);
    }

    let _only_one = state.pods.allocating.lock().await;
    let pod = state.pod();

    let mut taken = BTreeSet::new();
    let mut reusable = BTreeSet::new();
    for other in state.pods.all() {
        let is_own = other.pod().uid == pod.uid;
        let seen = other.seen();
        let seen = seen.borrow();
        if seen.progress != Progress::Active {
            continue;
        }

        for record in seen.records() {
            // An init container that is not a sidecar has ended when the next container starts. So the later containers
            // of the same pod can reuse that init container's devices.
            let ids = if is_own && pod.spec.is_step(&record.name) { &mut reusable } else { &mut taken };
            ids.extend(record.devices.get(resource).into_iter().flat_map(|allocation| allocation.ids.clone()));
        }
    }

    let allocation = state.pods.plugins.allocate(resource, count, &taken, &reusable).await?;
    state.update(slot, |record| drop(record.devices.insert(resource.to_owned(), allocation.clone())));
    Ok(allocation)
}

/// Adds allocations to a configuration. As with a kubelet, the container's own variables and mounts take precedence.
pub(super) fn add_to(config: &mut ContainerConfig, allocations: Vec<Allocation>) {
    for Allocation { ids: _, environment, mounts, devices, annotations, cdi_devices } in allocations {
        for (name, value) in environment {
            config.environment.entry(name).or_insert(value);
        }

        for (container_path, (host_path, read_only)) in mounts {
            if config.mounts.iter().all(|own| own.container_path != container_path) {
                config.mounts.push(Mount {
                    host_path,
                    container_path,
                    read_only,
                    is_of_host: true,
                    ..Mount::default()
                });
            }
        }

        config.devices.extend(devices);
        config.annotations.extend(annotations);
        config.cdi_devices.extend(cdi_devices);
    }
}

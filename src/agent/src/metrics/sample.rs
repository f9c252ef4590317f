//! [`Sample`]: what the host and its running containers have used at one time.

use std::time::Duration;

use jiff::Timestamp;

use crate::clock;
use crate::runtime::Usage;
use crate::supervisor::Pods;
use crate::supervisor::status::{ContainerRecord, ContainerState};
use crate::usage::Reading;

const RUNTIME_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) struct Sample {
    pub(super) time: Timestamp,
    pub(super) reading: Reading,
    /// Only those with a container that could be measured.
    pub(super) pods: Vec<PodSample>,
}

pub(super) struct PodSample {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) started_at: String,
    pub(super) containers: Vec<ContainerSample>,
}

pub(super) struct ContainerSample {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) image: String,
    pub(super) started: Timestamp,
    pub(super) usage: Usage,
}

impl Sample {
    pub(super) async fn take(pods: &Pods) -> Option<Self> {
        let seen: Vec<_> = pods.all().iter().map(|state| (state.pod(), state.seen().borrow().clone())).collect();
        let runs = seen.iter().flat_map(|(_, seen)| seen.records()).filter_map(ContainerRecord::run_id).collect();
        let reading = Reading::take(tokio::time::timeout(RUNTIME_TIMEOUT, pods.runtime.usage(runs)).await.ok()??)?;
        let measure = |record: &ContainerRecord| {
            let ContainerState::Running { started_at, .. } = &record.state else { return None };
            let id = record.container_id.clone()?;
            let (started, usage) = (started_at.parse().ok()?, *reading.containers.get(&id)?);
            Some(ContainerSample { name: record.name.clone(), id, image: record.image.clone(), started, usage })
        };
        let pods = seen.iter().map(|(pod, seen)| PodSample {
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            uid: pod.uid.clone(),
            started_at: seen.started_at.clone(),
            containers: seen.records().filter_map(measure).collect(),
        });
        let pods = pods.filter(|pod| !pod.containers.is_empty()).collect();
        Some(Self { time: clock::now(), reading, pods })
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = (&PodSample, &ContainerSample)> {
        self.pods.iter().flat_map(|pod| pod.containers.iter().map(move |container| (pod, container)))
    }
}

//! [`OomWatch`]: detects the out-of-memory (OOM) kills that the container runtime misses, such as a kill that comes
//! before the runtime watches the container.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, eventfd};
use tracing::warn;

use super::Cgroups;
use crate::runtime::statistics::Counter;

/// An OOM event of a pod does not say which container was killed, so it is attributed only to a container that ends
/// this soon after its start.
const EVENTS_COUNT_FOR: Duration = Duration::from_secs(30);

/// Watches the cgroup of a pod, because the runtime removes the cgroup of a container as soon as the container ends.
#[derive(Debug)]
pub(in crate::runtime::cri) struct OomWatch {
    uid: String,
    /// The pod's number of OOM kills when the watch began. With v2, it includes the kills in the pod's containers.
    kills_before: Option<u64>,
    /// An eventfd, only with cgroup v1, where the pod's number of OOM kills does not include the kills in its
    /// containers. The kernel signals the eventfd when the pod or a cgroup above it runs out of memory.
    events: Option<OwnedFd>,
    events_count_until: Instant,
}

impl Cgroups {
    /// Begins to watch a pod. The watch sees only the kills after this call.
    pub(in crate::runtime::cri) fn watch_oom_kills(&self, uid: &str) -> OomWatch {
        let pod = self.parent(uid);
        let report = |error: &io::Error| warn!(cgroup = pod, %error, "cannot watch a pod for OOM kills");
        let events = if self.is_v2 { None } else { self.register_oom_events(&pod).inspect_err(report).ok() };

        let events_count_until = Instant::now() + EVENTS_COUNT_FOR;
        OomWatch { uid: uid.to_owned(), kills_before: self.count_oom_kills(&pod), events, events_count_until }
    }

    /// Whether the kernel has killed a process of the container for memory. If the container's cgroup is gone, the
    /// pod's cgroup is consulted. With v1 this resets the eventfd, so it must be called only once for a watch.
    pub(in crate::runtime::cri) fn has_oom_kill(&self, watch: &OomWatch, container_id: &str) -> bool {
        let own = self.find_container(&watch.uid, container_id);
        if let Some(kills) = own.and_then(|cgroup| self.count_oom_kills(&cgroup)) {
            return kills > 0;
        }

        let do_events_count = Instant::now() < watch.events_count_until;
        let events = if do_events_count { watch.events.as_ref() } else { None };
        // The removal of the pod's cgroup also signals the eventfd. So the counter is read after the eventfd: if the
        // cgroup is gone, the counter is missing, and the signal is ignored.
        let is_signalled = events.is_some_and(|events| rustix::io::read(events, &mut [0; 8]).is_ok());
        let kills = self.count_oom_kills(&self.parent(&watch.uid));
        kills.zip(watch.kills_before).is_some_and(|(now, before)| is_signalled || now > before)
    }

    fn count_oom_kills(&self, cgroup: &str) -> Option<u64> {
        self.read(cgroup, &[Counter::OomKills]).get(Counter::OomKills)
    }

    /// Returns an eventfd that signals the OOM events of a cgroup of version 1. The registration ends when the eventfd
    /// is closed.
    fn register_oom_events(&self, cgroup: &str) -> io::Result<OwnedFd> {
        let directory = self.locate("memory", cgroup);
        let events = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let watched = File::open(directory.join("memory.oom_control"))?;

        let request = format!("{} {}", events.as_raw_fd(), watched.as_raw_fd());
        File::options().write(true).open(directory.join("cgroup.event_control"))?.write_all(request.as_bytes())?;
        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_pod_answers_for_a_container_whose_cgroup_is_gone() -> io::Result<()> {
        // Each case has the container's number of OOM kills (`None` if its cgroup is gone), whether the pod has had a
        // kill, whether the pod's cgroup still exists, and the expected result.
        let cases = [
            (Some(1), false, true, true),
            (Some(0), true, true, false),
            (None, true, true, true),
            (None, false, true, false),
            (None, true, false, false),
        ];
        for (is_v2, counter) in [(false, "memory.oom_control"), (true, "memory.events")] {
            for case @ (own_kills, is_killed_in_pod, pod_stays, expected) in cases {
                let mount = tempfile::tempdir()?;
                let cgroups = Cgroups { mount: mount.path().into(), root: "r".into(), is_v2, uses_systemd: false };
                let pod = cgroups.locate("memory", &cgroups.parent("u"));
                fs::create_dir_all(&pod)?;
                fs::write(pod.join(counter), "oom_kill 3\n")?;
                fs::write(pod.join("cgroup.event_control"), "")?;
                let watch = cgroups.watch_oom_kills("u");

                if let Some(kills) = own_kills {
                    fs::create_dir(pod.join("c"))?;
                    fs::write(pod.join("c").join(counter), format!("oom_kill {kills}\n"))?;
                }
                if is_killed_in_pod && is_v2 {
                    fs::write(pod.join(counter), "oom_kill 4\n")?;
                } else if is_killed_in_pod {
                    rustix::io::write(watch.events.as_ref().expect("an eventfd"), &1_u64.to_ne_bytes())?;
                }
                if !pod_stays {
                    fs::remove_dir_all(&pod)?;
                }

                assert_eq!(cgroups.has_oom_kill(&watch, "c"), expected, "{counter}: {case:?}");
            }
        }
        Ok(())
    }

    #[test]
    fn an_event_does_not_count_for_a_container_that_has_run_for_long() -> io::Result<()> {
        let mount = tempfile::tempdir()?;
        let cgroups = Cgroups { mount: mount.path().into(), root: "r".into(), is_v2: false, uses_systemd: false };
        let pod = cgroups.locate("memory", &cgroups.parent("u"));
        fs::create_dir_all(&pod)?;
        fs::write(pod.join("memory.oom_control"), "oom_kill 0\n")?;

        for (time_left, expected) in [(EVENTS_COUNT_FOR, true), (Duration::ZERO, false)] {
            let events = Some(eventfd(1, EventfdFlags::CLOEXEC)?);
            let watch =
                OomWatch { events, events_count_until: Instant::now() + time_left, ..cgroups.watch_oom_kills("u") };
            assert_eq!(cgroups.has_oom_kill(&watch, "c"), expected);
        }
        Ok(())
    }
}

//! The messages and clients of `src/agent/proto/cri.proto`.
#![allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated")]

include!(concat!(env!("OUT_DIR"), "/runtime.v1.rs"));

pub(crate) mod containerd {
    include!(concat!(env!("OUT_DIR"), "/containerd.rs"));
}

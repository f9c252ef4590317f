//! The messages, clients and servers of `src/agent/proto/device_plugin.proto`.
#![allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated")]

include!(concat!(env!("OUT_DIR"), "/v1beta1.rs"));

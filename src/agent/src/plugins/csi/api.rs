//! The messages and clients of `src/agent/proto/csi.proto` and `plugin_registration.proto`.
#![allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated")]

include!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));

pub mod plugin {
    include!(concat!(env!("OUT_DIR"), "/pluginregistration.rs"));
}

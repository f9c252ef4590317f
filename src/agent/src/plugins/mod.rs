//! Storage and devices that programs of other vendors provide to containers.
//!
//! | module | job |
//! | --- | --- |
//! | [`csi`] | mounts the volumes of Container Storage Interface (CSI) drivers |
//! | [`devices`] | registers device plugins and allocates their devices |
//! | [`gpus`] | finds the GPUs of a host by their device files, without a plugin |

pub(crate) mod csi;
pub(crate) mod devices;
pub(crate) mod gpus;

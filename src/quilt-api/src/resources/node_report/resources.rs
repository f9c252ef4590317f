//! [`ResourceReport`]: what a node has of each resource, and how much of that Pods may request.

use std::collections::BTreeMap;

use quilt_api_types::Strings;
use quilt_api_types::agents::{DEVICE_RESOURCES_MAX, DeviceCount};
use quilt_kube_api::http::problem::Problem;
use quilt_values::quantity::Quantity;
use quilt_values::well_known::{DEVICE_RESOURCES, GPU, PREFIX};
use quilt_values::{field, names};
use serde_json::{Value, json};

use crate::response::refuse::{self, clip};

const NATIVE: [&str; 4] = ["cpu", "memory", "ephemeral-storage", "pods"];
/// The path of the annotation that lists the resources which come from device plugins, separated by commas.
const DEVICE_ANNOTATION: [&str; 3] = ["metadata", "annotations", DEVICE_RESOURCES];

#[derive(Debug, Default)]
pub(super) struct ResourceReport {
    pub(super) capacity: Option<Strings>,
    pub(super) allocatable: Option<Strings>,
    pub(super) devices: Option<BTreeMap<String, DeviceCount>>,
}

impl ResourceReport {
    pub(super) fn check(&self) -> Result<(), Problem> {
        for (list, amounts) in [("capacity", &self.capacity), ("allocatable", &self.allocatable)] {
            for (name, amount) in amounts.iter().flatten() {
                if !NATIVE.contains(&name.as_str()) {
                    return Err(refuse::invalid(
                        list,
                        format!("{list}.{} is not a known resource", clip(name)),
                        &NATIVE,
                        clip(name),
                    ));
                }
                if amount.starts_with('-') || Quantity::from_value(&json!(amount)).is_err() {
                    let field = format!("{list}.{name}");
                    let message = format!("{field} must be a quantity such as 4 or 16Gi");
                    return Err(refuse::invalid(&field, message, &["a quantity"], clip(amount)));
                }
            }
        }

        if self.allocatable.is_some() && self.capacity.is_none() {
            return Err(refuse::invalid(
                "allocatable",
                "allocatable must come with capacity",
                &["capacity too"],
                Value::Null,
            ));
        }

        let is_wrong = |(index, name): &(usize, &String)| {
            *index >= DEVICE_RESOURCES_MAX || !names::is_extended_resource(name) || name.starts_with(PREFIX)
        };
        if let Some((_, name)) = self.devices.iter().flat_map(BTreeMap::keys).enumerate().find(is_wrong) {
            let expected = format!("at most {DEVICE_RESOURCES_MAX} resources with names such as example.com/gpu");
            return Err(refuse::invalid("devices", format!("devices must have {expected}"), &[&expected], clip(name)));
        }

        Ok(())
    }

    /// Writes the resources into the status of the Node. If the report `is_whole`, it lists all devices of the node, so
    /// other devices are removed.
    pub(super) fn apply(&self, node: &mut Value, gpus: Option<usize>, is_whole: bool) {
        for (name, amount) in self.capacity.iter().flatten() {
            let allocatable = self.allocatable.as_ref().and_then(|all| all.get(name)).unwrap_or(amount);
            set_amounts(node, name, Some(&[amount.clone(), allocatable.clone()]));
        }

        if let Some(count) = gpus {
            let amounts = (count > 0).then(|| [count.to_string(), count.to_string()]);
            set_amounts(node, GPU, amounts.as_ref());
        }

        if is_whole || self.devices.is_some() {
            let before = field::text_or_empty(node, &DEVICE_ANNOTATION).to_owned();
            let now = self.devices.clone().unwrap_or_default();

            for name in before.split_terminator(',') {
                set_amounts(node, name, None);
            }
            for (name, count) in &now {
                set_amounts(node, name, Some(&[count.capacity.to_string(), count.healthy.to_string()]));
            }

            let names = now.into_keys().collect::<Vec<_>>().join(",");
            field::set_or_remove(node, &DEVICE_ANNOTATION, (!names.is_empty()).then(|| names.into()));
        }
    }
}

/// Sets the capacity and the allocatable amount of a resource, in this order, or removes both.
fn set_amounts(node: &mut Value, name: &str, amounts: Option<&[String; 2]>) {
    for (index, list) in ["capacity", "allocatable"].into_iter().enumerate() {
        field::set_or_remove(node, &["status", list, name], amounts.map(|both| json!(both[index])));
    }
}

/// Makes the extended resources that an administrator has put into the capacity allocatable, as a kubelet does.
pub(crate) fn copy_extended(node: &mut Value) {
    let device_resources: Vec<&str> = field::text_or_empty(node, &DEVICE_ANNOTATION).split(',').collect();
    let is_copied = |name: &String| names::is_extended_resource(name) && !device_resources.contains(&name.as_str());
    let Some(mut allocatable) = field::map(node, &["status", "allocatable"]).cloned() else { return };
    let capacity = field::map(node, &["status", "capacity"]).cloned().unwrap_or_default();

    allocatable.retain(|name, _| !is_copied(name) || capacity.contains_key(name));
    allocatable.extend(capacity.into_iter().filter(|(name, _)| is_copied(name)));
    field::set(node, &["status", "allocatable"], allocatable);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extended_resources_follow_the_capacity_and_devices_their_health() {
        let mut node = json!({"status": {"capacity": {"a.io/dongle": "4"}, "allocatable": {"a.io/gone": "1"}}});
        let cpu = |amount: &str| Some(Strings::from([("cpu".to_owned(), amount.to_owned())]));
        let devices = Some([("a.io/gpu".to_owned(), DeviceCount { capacity: 3, healthy: 2 })].into());

        ResourceReport { capacity: cpu("2"), allocatable: cpu("1500m"), devices }.apply(&mut node, None, true);
        copy_extended(&mut node);
        assert_eq!(node["status"]["capacity"], json!({"a.io/dongle": "4", "a.io/gpu": "3", "cpu": "2"}));
        assert_eq!(node["status"]["allocatable"], json!({"a.io/dongle": "4", "a.io/gpu": "2", "cpu": "1500m"}));

        ResourceReport { capacity: cpu("2"), ..ResourceReport::default() }.apply(&mut node, None, true);
        assert_eq!(node["status"]["allocatable"], json!({"a.io/dongle": "4", "cpu": "2"}));
    }
}

# shellcheck shell=bash

csi_drivers_have_all_operations() {
    operations csidrivers 'spec: {attachRequired: false, volumeLifecycleModes: [Persistent, Ephemeral]}'
}

csi_nodes_have_all_operations() { operations csinodes 'spec: {drivers: [{name: csi.example.com, nodeID: one}]}'; }

storage_capacities_have_all_operations() { operations csistoragecapacities "storageClassName: $ns, capacity: 1Gi"; }

storage_classes_have_all_operations() { operations storageclasses 'provisioner: csi.example.com'; }

classes_of_volume_attributes_have_all_operations() {
    operations volumeattributesclasses 'driverName: csi.example.com, parameters: {speed: high}'
}

pods_with_an_inline_csi_volume_have_all_operations() {
    exercise pods "spec: $(pod_spec '' 'volumeMounts: [{name: v, mountPath: /v}]' \
        'volumes: [{name: v, csi: {driver: csi.example.com, volumeAttributes: {size: small}}}]')"
    get "$first" '.spec.volumes[0].csi == {driver: "csi.example.com", volumeAttributes: {size: "small"}}'
    dispose pods
}

_attachment() { echo "spec: {attacher: csi.example.com, nodeName: host-1, source: {persistentVolumeName: $ns}}"; }

volume_attachments_have_all_operations() { operations volumeattachments "$(_attachment)"; }

the_status_of_a_volume_attachment_can_be_written() {
    create "volumeattachments/$ns" "$(_attachment)"
    get "volumeattachments/$ns/status" '.status.attached == false'
    write_status "volumeattachments/$ns" '{status: {attached: true}}' '{status: {attached: false}}'
    delete "volumeattachments/$ns"
    gone "volumeattachments/$ns"
}

# The two have different classes, and so stay unbound.
_volume() {
    echo "spec: {storageClassName: $ns-volume, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi},
        csi: {driver: csi.example.com, volumeHandle: $ns}}"
}

_claim() { echo "spec: {storageClassName: $ns-claim, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}"; }

volumes_and_claims_have_all_operations() {
    operations persistentvolumes "$(_volume)"
    operations persistentvolumeclaims "$(_claim)"
}

the_status_of_a_volume_and_of_a_claim_can_be_written() {
    create "persistentvolumes/$ns" "$(_volume)"
    create persistentvolumeclaims/data "$(_claim)"
    await "persistentvolumes/$ns/status" '.status.phase == "Available"'
    get persistentvolumeclaims/data/status '.status.phase == "Pending"'
    write_conditions persistentvolumeclaims/data
    write_status "persistentvolumes/$ns" '{status: {reason: "Patched", message: "by a patch"}}' \
        '{status: {reason: "Updated", message: "by an update"}}'
}

_freezes() {
    create "$1" 'data: {a: MQ==}'
    replace "$1" '.data.a = "Mg=="'
    replace "$1" '.immutable = true'
    refused 422 immutable replace "$1" '.data.a = "Mw=="'
    refused 422 immutable replace "$1" '.immutable = false'
    replace "$1" '.metadata.labels.updated = "yes"'
    check '.data == {a: "Mg=="}, .immutable, .metadata.labels.updated == "yes"'
    delete "$1"
    gone "$1"
}

an_immutable_config_map_keeps_its_data() { _freezes configmaps/frozen; }

an_immutable_secret_keeps_its_data() { _freezes secrets/frozen; }

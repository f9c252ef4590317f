# shellcheck shell=bash

events_have_all_operations() {
    operations events "involvedObject: {namespace: $ns}, reason: Test, type: Normal, message: created, count: 1" \
        '{message: "patched"}' '{message: "patched", series: {count: 100, lastObservedTime: "2024-01-01T00:00:00.000000Z"}}'
}

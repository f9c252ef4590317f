//! A reference model for tests: it computes the possible outcomes of a connection directly from Services, host ports
//! and network policies, without nftables.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

use quilt_api_types::network::{ClusterNetwork, PodPolicy, PolicyRule, Service};

use super::kernel::{Outcome, Packet};
use crate::layout::{Layout, parse_cidr};
use crate::rules::protocol_name;
use crate::stored::LocalPods;

pub(super) struct Model<'a> {
    pub(super) layout: &'a Layout,
    pub(super) cluster: &'a ClusterNetwork,
    pub(super) pods: &'a LocalPods,
}

/// The endpoints that a connection may reach, and whether a client on another host keeps its address.
type Choice = Result<(Vec<SocketAddrV4>, bool), Outcome>;

impl Model<'_> {
    pub(super) fn outcomes(&self, packet: Packet) -> BTreeSet<Outcome> {
        match self.choose(packet) {
            Some(Ok((all, keeps))) => all.into_iter().map(|to| self.deliver(packet, to, keeps)).collect(),
            Some(Err(outcome)) => [outcome].into(),
            None if self.layout.service_cidr.contains(packet.to.ip()) => [Outcome::Refused].into(),
            None => [self.deliver(packet, packet.to, true)].into(),
        }
    }

    fn is_host(&self, address: Ipv4Addr) -> bool {
        address.is_loopback() || [self.layout.node.address, self.layout.bridge_address()].contains(&address)
    }

    /// Finds the endpoints for a packet. `None` if its destination is not translated.
    ///
    /// Services and host ports are translated, and so are the addresses of DNS and of the Kubernetes API, which the
    /// node's agent serves. The API port of this host is never translated, nor is a packet from this host to another
    /// node.
    fn choose(&self, packet: Packet) -> Option<Choice> {
        let layout = self.layout;
        let address = *packet.to.ip();
        let port = packet.to.port();
        let is_peer = self.cluster.nodes.values().flatten().any(|node| node.address == address);
        let is_reserved = self.is_host(address) && (packet.protocol, port) == ("tcp", 6443);
        if is_reserved || (is_peer && packet.link.is_empty()) {
            return None;
        }

        let agent =
            |is_it: bool, port| is_it.then(|| Ok((vec![SocketAddrV4::new(layout.bridge_address(), port)], true)));
        let service = |is_it: &dyn Fn(&Service, u16, Option<u16>) -> bool| {
            let mut services = self.cluster.services.values().flatten().filter(|service| service.cluster_ip.is_some());
            services.find_map(|service| {
                let mut ports = service.ports.iter();
                let index = ports.position(|it| {
                    protocol_name(it.protocol) == packet.protocol && is_it(service, it.port, it.node_port)
                });
                Some((service, index?))
            })
        };
        let host_port = |host_ip| {
            self.pods.values().find_map(|pod| {
                let wanted = (packet.protocol, host_ip, port);
                let found =
                    pod.host_ports.iter().find(|it| (protocol_name(it.protocol), it.address, it.host_port) == wanted);
                Some(Ok((vec![SocketAddrV4::new(pod.address, found?.container_port)], true)))
            })
        };

        let is_outside = packet.link == "eth0";
        let external = |(service, index): (&Service, _)| {
            Ok((self.endpoints(service, index, service.external_local && is_outside)?, service.external_local))
        };

        let cluster_ip = service(&|service, at, _| service.cluster_ip == Some(address) && at == port)
            .map(|(service, index)| Ok((self.endpoints(service, index, service.internal_local)?, false)));
        let load_balancer =
            service(&|service, at, _| service.load_balancer_ips.contains(&address) && at == port).map(|found| {
                let ranges = &found.0.source_ranges;
                let is_allowed =
                    ranges.iter().filter_map(|range| parse_cidr(range)).any(|range| range.contains(&packet.from));
                if is_allowed || ranges.is_empty() { external(found) } else { Err(Outcome::Dropped) }
            });

        let by_precedence = [
            agent(packet.to == layout.api_address() && packet.protocol == "tcp", layout.gateway_port),
            cluster_ip,
            agent(packet.to == layout.dns_address() && packet.protocol != "sctp", layout.node.dns_port),
            host_port(Some(address)).filter(|_| self.is_host(address)),
            load_balancer,
            service(&|service, at, _| service.external_ips.contains(&address) && at == port).map(external),
            host_port(None).filter(|_| self.is_host(address)),
            service(&|_, _, node_port| self.is_host(address) && node_port == Some(port)).map(external),
        ];
        by_precedence.into_iter().flatten().next()
    }

    fn endpoints(&self, service: &Service, index: usize, only_local: bool) -> Result<Vec<SocketAddrV4>, Outcome> {
        let mut endpoints: Vec<_> = service.endpoints.iter().filter(|it| it.ports[index].is_some()).collect();
        if endpoints.is_empty() {
            return Err(Outcome::Refused);
        }

        endpoints.retain(|it| !only_local || it.node.as_ref() == Some(&self.layout.node.name));
        if endpoints.iter().any(|it| it.ready) {
            endpoints.retain(|it| it.ready);
        }

        let addresses = endpoints.iter().filter_map(|it| Some(SocketAddrV4::new(it.address, it.ports[index]?)));
        if endpoints.is_empty() { Err(Outcome::Dropped) } else { Ok(addresses.collect()) }
    }

    fn policy(&self, address: Ipv4Addr) -> PodPolicy {
        let Some((uid, pod)) = self.pods.iter().find(|(_, pod)| pod.address == address) else {
            return PodPolicy::default();
        };

        let known = self.cluster.pods.get(uid).cloned().flatten().or_else(|| pod.last_policy.clone());
        known.unwrap_or(PodPolicy { ingress: Some(Vec::new()), egress: Some(Vec::new()) })
    }

    fn deliver(&self, packet: Packet, to: SocketAddrV4, keeps_address: bool) -> Outcome {
        let layout = self.layout;
        let from = packet.from;
        let allows = |rules: &Option<Vec<PolicyRule>>, peer: Ipv4Addr, port: u16| {
            let allows = |rule: &PolicyRule| {
                let mut ports = rule.ports.iter().filter(|ports| protocol_name(ports.protocol) == packet.protocol);
                rule.peers.iter().any(|range| range[0] <= peer && peer <= range[1])
                    && (rule.ports.is_empty() || ports.any(|ports| ports.first <= port && port <= ports.last))
            };
            rules.as_ref().is_none_or(|rules| rules.iter().any(allows))
        };

        let is_hairpin = from == *to.ip() && to != packet.to;
        let is_for_agent = *to.ip() == layout.bridge_address();
        let mut stands_for = vec![if is_for_agent { packet.to } else { to }];
        if is_for_agent && to.port() == layout.gateway_port {
            let replicas = self.cluster.services.get("default/kubernetes").into_iter().flatten();
            for replica in replicas.flat_map(|service| &service.endpoints) {
                stands_for.extend(replica.ports.iter().flatten().map(|port| SocketAddrV4::new(replica.address, *port)));
            }
        }

        let is_allowed = stands_for.iter().any(|to| allows(&self.policy(from).egress, *to.ip(), to.port()))
            && allows(&self.policy(*to.ip()).ingress, from, to.port());

        let is_pod = layout.pod_cidr.contains(to.ip());
        let is_masqueraded = match packet.link {
            "eth0" if is_for_agent || !is_allowed => return Outcome::Dropped,
            "veth1" if !is_allowed && !is_hairpin => return Outcome::Dropped,
            _ if self.is_host(*to.ip()) => false,
            "veth1" => is_hairpin || !is_pod,
            "eth0" => !keeps_address,
            _ if from == layout.bridge_address() => !is_pod,
            _ => to != packet.to && (is_pod || from.is_loopback() || !keeps_address),
        };

        Outcome::Delivered { to, is_masqueraded }
    }
}

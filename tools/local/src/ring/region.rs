//! The parts of a [`LocalRing`] that exist only if the ring is a region.

use std::net::SocketAddr;

use super::LocalRing;
use crate::{error::Error, forwarder::Forwarder, node::Node, ports::PortBlock, tls::NamedFile};

/// A ring's place among the regions on this machine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RegionSlot {
    pub(crate) name: &'static str,
    /// The number of regions, which share the machine's CPUs and memory.
    pub(crate) count: usize,
}

/// A ring's region, with the load balancer through which the other regions reach its nodes.
#[derive(Debug)]
pub(super) struct LocalRegion {
    pub(super) slot: RegionSlot,
    pub(super) forwarder: Forwarder,
}

impl LocalRegion {
    pub(super) async fn start(slot: RegionSlot, ports: &PortBlock, nodes: &[Node]) -> Result<Self, Error> {
        let backends = nodes.iter().map(|node| node.addresses.region());
        let forwarder = Forwarder::start(ports.forwarder_address(), backends).await;
        let name = format!("the load balancer of region {}", slot.name);
        Ok(Self {
            slot,
            forwarder: forwarder.map_err(Error::process("start", &name))?,
        })
    }
}

impl LocalRing {
    /// Returns the name of the ring's region, or `None` if the ring is not a region.
    pub fn region(&self) -> Option<&'static str> {
        self.region.as_ref().map(|region| region.slot.name)
    }

    /// Returns the address at which the other regions reach this ring, or `None` if the ring is not a region.
    pub fn region_address(&self) -> Option<SocketAddr> {
        self.region.as_ref().map(|region| region.forwarder.address())
    }

    /// Returns the first port of a block that can follow this ring's block.
    pub(crate) fn next_port_base(&self) -> u16 {
        self.ports.next_base()
    }

    /// Adds files to the nodes' security directory. Does nothing without TLS.
    pub(crate) fn add_security_files(&self, files: &[NamedFile]) -> Result<(), Error> {
        let tls_files = self.tls_files.as_ref();
        tls_files.map_or(Ok(()), |tls_files| tls_files.write_node_files(files))
    }

    /// Reports progress, prefixed with the region's name if the ring is a region.
    pub(crate) fn report_progress(&self, text: &str) {
        match self.region() {
            Some(region) => (self.settings.progress)(&format!("{region}: {text}")),
            None => (self.settings.progress)(text),
        }
    }

    /// Returns the number of nodes in all regions.
    pub(super) fn nodes_on_machine(&self) -> usize {
        self.nodes.len() * self.region.as_ref().map_or(1, |region| region.slot.count)
    }

    /// Tracks a node's pause in the region's load balancer, if there is one.
    pub(super) fn set_backend_paused(&self, index: usize, is_paused: bool) {
        if let Some(region) = &self.region {
            region.forwarder.set_paused(index, is_paused);
        }
    }
}

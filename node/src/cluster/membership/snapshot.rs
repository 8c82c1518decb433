//! Invalidates the values that are cached from the gossip view whenever the view can change.

use std::{collections::HashMap, sync::Arc};

use dynamo_core::{membership::View, types::MemberId};
use dynamo_proto::peer::Header;

use crate::cluster::peers::Destination;

/// This node's gossip view of the cluster, and the destinations and headers that are cached from it.
#[derive(Default)]
pub(super) struct ViewSnapshot {
    view: Option<View>,
    /// Each member's address and request header, cached because every peer request needs them.
    pub(super) destinations: HashMap<MemberId, Destination>,
    pub(super) own_header: Option<Arc<Header>>,
}

impl ViewSnapshot {
    pub(super) fn as_ref(&self) -> Option<&View> {
        self.view.as_ref()
    }

    pub(super) fn as_mut(&mut self) -> Option<&mut View> {
        self.destinations.clear();
        self.own_header = None;
        self.view.as_mut()
    }

    pub(super) fn set(&mut self, view: View) {
        self.destinations.clear();
        self.own_header = None;
        self.view = Some(view);
    }
}

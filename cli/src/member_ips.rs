//! The IP addresses that the cluster reports for its members. They reach a member that has just restarted, or any
//! member while DNS is stale or down.

use std::{
    collections::HashMap,
    io,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

use dynamo_client::{Connection, Tunnel};
use futures::future::BoxFuture;
use tokio::net::TcpStream;

/// The reported IP addresses, by admin address.
#[derive(Debug, Default, Clone)]
pub(crate) struct MemberIps(Arc<Mutex<HashMap<String, IpAddr>>>);

impl MemberIps {
    /// Replaces the known addresses with pairs of an admin address and an IP address, which may be empty.
    pub(crate) fn replace<'a>(&self, members: impl Iterator<Item = (&'a String, &'a String)>) {
        let ips = members.filter_map(|(address, ip)| Some((address.clone(), ip.parse().ok()?)));
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = ips.collect();
    }

    /// Returns a route to the member at `admin_address` that needs no DNS. TLS still verifies the member's name.
    pub(crate) fn route(&self, admin_address: &str) -> Option<Arc<dyn Tunnel>> {
        let ips = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Some(Arc::new(FixedIp(*ips.get(admin_address)?)))
    }
}

#[derive(Debug)]
struct FixedIp(IpAddr);

impl Tunnel for FixedIp {
    fn open(&self, _: &str, port: u16) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let connecting = TcpStream::connect((self.0, port));
        Box::pin(async move {
            let stream = connecting.await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Connection>)
        })
    }
}

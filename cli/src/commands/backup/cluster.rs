//! Connections to all members of a cluster, each at its own admin address, for backup and restore.

use std::{
    collections::{BTreeSet, HashMap},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use dynamo_backup::{
    Backup, Member,
    restore::{CallError, Members},
};
use dynamo_proto::admin::{
    ChangesRequest, ChangesResponse, GatherRequest, Holder, HoldersRequest, HoldersResponse, Moment,
    backup_client::BackupClient,
};
use dynamo_tls::CREDENTIALS_DIR;
use futures::future::join_all;
use tonic::{Code, Response, Status, Streaming};

use super::diff::Span;
use crate::{
    cli::Global,
    connect::{Admin, AuthChannel, Bearer},
    failure::Failure,
};

/// Response size limit. It fits records with the largest configurable values and all their siblings.
const RECEIVE_BYTES_MAX: usize = 1 << 30;
/// How long an unreachable member is skipped, because each connection attempt can take a second.
const RECONNECT_DELAY: Duration = Duration::from_secs(3);
/// Timeout for connecting to a member that was unreachable before.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of attempts to connect to all members before reporting that none is reachable.
const CONNECT_ATTEMPTS: u32 = 3;

pub(super) type Stub = BackupClient<AuthChannel>;

/// The partition layout and cached connections of a cluster that is being backed up or restored.
pub(super) struct Cluster<'a> {
    global: &'a Global,
    layout: Mutex<Arc<HoldersResponse>>,
    dead_members: Mutex<BTreeSet<String>>,
    links: Mutex<HashMap<String, Link>>,
    pub(super) has_tls: bool,
}

/// The cached connection state for one admin address.
#[derive(Clone)]
enum Link {
    /// A connection to a member, with the modification times of the credential files that it used. It is
    /// reopened when those files change.
    Up(CredentialMtimes, Box<Stub>),
    Down(Instant, String),
}

/// Modification times of the caller's credential files. A token file is rewritten before the token expires.
type CredentialMtimes = [Option<SystemTime>; 3];

impl<'a> Cluster<'a> {
    /// Fetches the members and partition layout from the first reachable node.
    pub(super) async fn discover(global: &'a Global) -> Result<Self, Failure> {
        let admin = Admin::connect_any(global).await?;
        let layout = request_layout(global, &admin).await?;
        Ok(Self {
            global,
            has_tls: admin.has_tls,
            dead_members: Mutex::new(layout.awaited_dead.iter().cloned().collect()),
            layout: Mutex::new(Arc::new(layout)),
            links: Mutex::default(),
        })
    }

    /// Connects to a node that responds: at one of the given admin addresses, or else any member.
    pub(super) async fn any_admin(&self) -> Result<Admin, Failure> {
        let given = async { Admin::connect_any(self.global).await?.probe().await };
        let failure = match given.await {
            Ok(admin) => return Ok(admin),
            Err(failure) => failure,
        };
        for holder in &self.layout().holders {
            // `link` rejects a node of another cluster.
            if self.link(holder).await.is_ok()
                && let Ok(admin) = Admin::connect_to(&holder.admin_address, self.global).await
                && let Ok(admin) = admin.probe().await
            {
                return Ok(admin);
            }
        }
        Err(failure)
    }

    /// Returns the dead members that any layout so far has omitted, although they may have acknowledged writes.
    pub(super) fn dead_members(&self) -> BTreeSet<String> {
        let dead_members = self.dead_members.lock();
        dead_members.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Fails if no member is reachable at its advertised admin address. This happens behind a port-forward,
    /// where one node responds but the advertised addresses do not.
    pub(super) async fn check_reachable(&self) -> Result<(), Failure> {
        let layout = self.layout();
        for round in 0..CONNECT_ATTEMPTS {
            if round > 0 {
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
            let links = join_all(layout.holders.iter().map(|holder| self.link(holder))).await;
            if links.is_empty() || links.iter().any(Result::is_ok) {
                return Ok(());
            }
        }
        let addresses = layout.holders.iter().map(|holder| holder.admin_address.as_str());
        let addresses = addresses.collect::<Vec<_>>().join(", ");
        let mut cause = format!("no member responds at its advertised address: {addresses}");
        let links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(Link::Down(_, reason)) = links.values().next() {
            cause = format!("{cause} ({reason})");
        }
        Err(Failure::new("cannot reach the members", cause).hint(
            "a forwarded port reaches only one node, but this command needs all members: on Kubernetes, \
             pass --cluster NAMESPACE/NAME; elsewhere, run the command on a host that can reach these \
             addresses",
        ))
    }

    fn credential_mtimes(&self) -> CredentialMtimes {
        let dir = self
            .global
            .credentials
            .as_deref()
            .unwrap_or(Path::new(CREDENTIALS_DIR));
        let credential_mtimes = |file| std::fs::metadata(dir.join(file)).and_then(|file| file.modified());
        ["token", "tls.crt", "ca.crt"].map(|file| credential_mtimes(file).ok())
    }

    /// Returns the last known mapping of partitions to members.
    pub(super) fn layout(&self) -> Arc<HoldersResponse> {
        Arc::clone(&self.layout.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Records the cluster's topology and its use of TLS in a manifest.
    pub(super) fn record_topology(&self, backup: &mut Backup) {
        let layout = self.layout();
        backup.partitions = layout.partitions.len() as u32;
        (backup.factor, backup.tls) = (layout.factor, self.has_tls);
        let member = |holder: &Holder| Member {
            id: holder.member_id.clone(),
            zone: holder.zone.clone(),
        };
        backup.members = layout.holders.iter().map(member).collect();
    }

    /// Refreshes the layout, because members may have joined, left, or changed their addresses.
    pub(super) async fn refresh_layout(&self) -> Result<(), Failure> {
        let layout = Arc::new(request_layout(self.global, &Box::pin(self.any_admin()).await?).await?);
        let dead_members = layout.awaited_dead.iter().cloned();
        (self.dead_members.lock().unwrap_or_else(PoisonError::into_inner)).extend(dead_members);
        *self.layout.lock().unwrap_or_else(PoisonError::into_inner) = layout;
        Ok(())
    }

    /// Streams all records that `primary` has in `span`. Without the `moment` of an earlier call, the primary
    /// first fetches the records of the other primaries. Also returns the moment.
    pub(super) async fn read_records(
        &self,
        primary: &Holder,
        span: &Span,
        mut moment: Option<Moment>,
    ) -> Result<(Streaming<ChangesResponse>, Option<Moment>), CallError> {
        let (hash_first, hash_last) = (*span.hashes.start(), *span.hashes.end());
        if moment.is_none() {
            let request = GatherRequest {
                partition: span.partition,
                hash_first,
                hash_last,
            };
            let send = |mut stub: Stub| async move { stub.gather(request).await };
            moment = self.call(primary, send).await?.moment;
        }
        let request = ChangesRequest {
            moment,
            ranges: vec![hash_first, hash_last],
            known: None,
        };
        let send = |mut stub: Stub| async move { stub.changes(request).await };
        Ok((self.call(primary, send).await?, moment))
    }

    async fn link(&self, holder: &Holder) -> Result<Stub, CallError> {
        let cached = {
            let links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
            links.get(&holder.admin_address).cloned()
        };
        let credential_mtimes = self.credential_mtimes();
        let was_down = matches!(cached, Some(Link::Down(..)));
        match cached {
            Some(Link::Up(cached_mtimes, stub)) if cached_mtimes == credential_mtimes => return Ok(*stub),
            Some(Link::Down(since, reason)) if since.elapsed() < RECONNECT_DELAY => {
                return Err(unreachable_error(reason));
            }
            _ => {}
        }
        if holder.admin_address.is_empty() {
            return Err(unreachable_error("its admin address is not known".to_owned()));
        }
        let connected = if was_down {
            Admin::connect_within(&holder.admin_address, self.global, RECONNECT_TIMEOUT).await
        } else {
            Admin::connect_to(&holder.admin_address, self.global).await
        };
        match connected {
            Ok(admin) => {
                let stub = BackupClient::new(admin.channel).max_decoding_message_size(RECEIVE_BYTES_MAX);
                if self.is_foreign(stub.clone()).await {
                    let reason = "a node of another cluster responds at its address".to_owned();
                    self.set_link(holder, Link::Down(Instant::now(), reason.clone()));
                    return Err(unreachable_error(reason));
                }
                self.set_link(holder, Link::Up(credential_mtimes, Box::new(stub.clone())));
                Ok(stub)
            }
            Err(failure) => {
                self.set_link(holder, Link::Down(Instant::now(), failure.line()));
                Err(unreachable_error("it does not answer".to_owned()))
            }
        }
    }

    /// Returns true if the node reports another cluster ID. If it reports none, the next call shows the cause.
    async fn is_foreign(&self, mut stub: Stub) -> bool {
        let response = tokio::time::timeout(RECONNECT_TIMEOUT, stub.holders(HoldersRequest {})).await;
        matches!(response, Ok(Ok(layout)) if layout.get_ref().cluster_id != self.layout().cluster_id)
    }

    fn set_link(&self, holder: &Holder, link: Link) {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.insert(holder.admin_address.clone(), link);
    }
}

impl Members for Cluster<'_> {
    type Credentials = Bearer;

    async fn fetch_layout(&self) -> Option<HoldersResponse> {
        let admin = Box::pin(self.any_admin()).await.ok()?;
        request_layout(self.global, &admin).await.ok()
    }

    async fn call<T, F>(&self, holder: &Holder, send: impl FnOnce(Stub) -> F) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let stub = self.link(holder).await?;
        let status = match send(stub).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => status,
        };
        // As in `CallError::from_status`, a source error means that the connection failed.
        if let Some(source) = std::error::Error::source(&status) {
            self.set_link(holder, Link::Down(Instant::now(), source.to_string()));
        }
        let mut error = CallError::from_status(&status);
        if status.code() == Code::Unauthenticated {
            // The token that was read when connecting has expired. Reconnect, because its file has a renewed
            // token or soon will.
            let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
            links.remove(&holder.admin_address);
            error.is_transient = true;
        }
        Err(error)
    }
}

async fn request_layout(global: &Global, admin: &Admin) -> Result<HoldersResponse, Failure> {
    let mut stub = BackupClient::new(admin.channel.clone()).max_decoding_message_size(RECEIVE_BYTES_MAX);
    let attempted = "cannot fetch the partition layout";
    let result = tokio::time::timeout(global.timeout, stub.holders(HoldersRequest {})).await;
    let response = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")));
    let layout = response
        .map_err(|status| Failure::admin(attempted, &status))?
        .into_inner();
    let ips = layout
        .holders
        .iter()
        .map(|holder| (&holder.admin_address, &holder.ip_address));
    global.member_ips.replace(ips);
    Ok(layout)
}

fn unreachable_error(reason: String) -> CallError {
    CallError {
        reason,
        is_transient: true,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Cli;

    #[tokio::test]
    async fn unreachable_members_are_reported_with_the_connection_error() {
        let cli = Cli::try_parse_from(["dynamoctl", "status"]).unwrap();
        let layout = HoldersResponse {
            holders: vec![Holder::default()],
            ..HoldersResponse::default()
        };
        let cluster = Cluster {
            global: &cli.global,
            has_tls: false,
            layout: Mutex::new(Arc::new(layout)),
            dead_members: Mutex::default(),
            links: Mutex::default(),
        };
        cluster.set_link(
            &Holder::default(),
            Link::Down(Instant::now(), "invalid certificate".into()),
        );
        let line = cluster.check_reachable().await.unwrap_err().line();
        assert!(line.ends_with("(invalid certificate)"), "{line}");
    }
}

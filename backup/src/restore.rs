//! What members are told when a whole backup goes into a cluster without data, in which order, and what follows if one
//! fails. `dynamoctl` reaches them by sockets, and the simulator by its own network.
//!
//! ```text
//!   begin ─▶ take_in ─▶ end        all members join, get their records, and answer reads
//!               └─────▶ cancel     or they remove what the backup has brought
//! ```
//!
//! Whoever is interrupted begins again from the start: a step that was taken before changes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dynamo_proto::admin::{
    Holder, HoldersResponse, RestoreRequest, RestoreResponse, RestoredRequest, RestoringRequest,
    RestoringResponse, StoredRecord, TakeInRequest, backup_client::BackupClient, restoring_response::Stage,
};
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use tonic::{
    Code, Response, Status,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use crate::Record;

mod cancel;

/// Between two attempts to reach a member.
const PAUSE: Duration = Duration::from_millis(500);

/// The way to the members' admin ports.
pub trait Members {
    /// Adds to each call who makes it.
    type Credentials: Interceptor;

    /// Has `send` ask a member.
    fn call<T, F>(
        &self,
        holder: &Holder,
        send: impl FnOnce(MemberClient<Self>) -> F,
    ) -> impl Future<Output = Result<T, Refused>>
    where
        F: Future<Output = Result<Response<T>, Status>>;
}

/// What one member is asked with.
pub type MemberClient<M> = BackupClient<InterceptedService<Channel, <M as Members>::Credentials>>;

/// Why a member did not do what it was asked.
#[derive(Debug, Clone)]
pub struct Refused {
    /// In a few words.
    pub why: String,
    /// The same may succeed a little later.
    pub may_pass: bool,
}

impl Refused {
    /// What a failed call says.
    pub fn of(status: &Status) -> Self {
        // Only a failed connection has a source; what the node itself answers has none.
        let broken = std::error::Error::source(status).is_some();
        let may_pass = broken || status.code() == Code::Unavailable;
        let why = if broken {
            "it does not answer".to_owned()
        } else {
            status.message().to_owned()
        };
        Self { why, may_pass }
    }

    fn in_step(self, step: RestoreStep, holder: &Holder) -> Halted {
        Halted::Member {
            step,
            member: holder.member_id.clone(),
            why: self.why,
        }
    }
}

/// Why a restore does not go on.
#[derive(Debug, thiserror::Error)]
pub enum Halted {
    /// A member refuses, or does not answer.
    #[error("{member}: {why}")]
    Member {
        /// What it was asked for.
        step: RestoreStep,
        /// Its id.
        member: String,
        /// In a few words.
        why: String,
    },
    /// The sum that this member answered is not that of its records.
    #[error("{0} has taken in something else than it was sent")]
    WrongSum(String),
    /// All primaries of a partition are gone for good.
    #[error("some data would have no member that is not declared dead")]
    NoPrimary,
}

/// What members are asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreStep {
    /// To say that they hold no data.
    Check,
    /// To become part of the restore.
    Join,
    /// To take records in, or to end the restore.
    Fill,
    /// To give a restore up.
    Cancel,
}

/// How a restore finds the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begun {
    /// Ready for the records.
    Now {
        /// Several had lost their data when they joined, so that none can get them back from the others.
        accepts_loss: bool,
    },
    /// Everything is there already, and only the end was not told everywhere.
    AtItsEnd,
    /// It was over long ago, and clients may have changed the data since.
    Before,
}

/// Takes the members of a cluster through restores. A restore has an id, which is the same in each attempt.
pub struct Restorer<'a, M> {
    /// How they are reached.
    pub members: &'a M,
    /// Who they are, and what each holds.
    pub layout: &'a HoldersResponse,
    /// How long one may be away.
    pub patience: Duration,
    /// Tells the user what is waited for, and what may be lost.
    pub note: &'a dyn Fn(&str),
}

impl<M: Members> Restorer<'_, M> {
    /// What the members are restoring, or have restored; of different answers the one that needs somebody most.
    pub async fn restoring(&self) -> Option<RestoringResponse> {
        let asked = self.layout.holders.iter().map(|holder| self.part_of(holder));
        // Those of earlier releases do not tell.
        let told = join_all(asked).await.into_iter().flatten();
        let urgency = |stage| match stage {
            Stage::Unspecified => 0,
            Stage::Filled => 1,
            // Who says so has heard that everything is everywhere: nothing can be given up any more.
            Stage::Over => 2,
            Stage::Filling => 3,
            Stage::CalledOff => 4,
        };
        told.filter(|told| told.restore_id != 0)
            .max_by_key(|told| (urgency(told.stage()), !told.backup.is_empty()))
    }

    /// Makes all members part of a restore. `backup`: as people name it. `instead`: they give up another one for it.
    pub async fn begin(&self, id: u64, backup: &str, instead: bool) -> Result<Begun, Halted> {
        if instead {
            self.make_way(id).await?;
        }
        // First all are asked, so that no member of a cluster with data stops answering.
        let asked = join_all(self.primaries().map(|holder| self.would_join(holder, id))).await;
        let mut finished = asked.iter().flatten().filter(|answer| answer.finished).peekable();
        if finished.peek().is_some() {
            // Who has heard that all know of the end has forgotten the restore.
            let over = finished.all(|answer| !answer.again);
            return Ok(if over { Begun::Before } else { Begun::AtItsEnd });
        }
        // Then the cluster was new when it began, and whoever holds data or has lost them joins the others.
        let joins = instead || asked.iter().flatten().any(|answer| answer.again);
        if !joins {
            for (holder, answer) in self.primaries().zip(asked) {
                answer.map_err(|refused| refused.in_step(RestoreStep::Check, holder))?;
            }
        }
        let request = &RestoreRequest {
            restore_id: id,
            dry_run: false,
            backup: backup.to_owned(),
            joins,
        };
        for holder in self.primaries() {
            let send = |mut stub: MemberClient<M>| async move { stub.restore(request.clone()).await };
            let joined = if joins {
                self.insist(holder, send).await
            } else {
                self.members.call(holder, send).await
            };
            joined.map_err(|refused| refused.in_step(RestoreStep::Join, holder))?;
        }
        let joined = join_all(self.primaries().map(|holder| self.would_join(holder, id))).await;
        let lost: Vec<&str> = self
            .primaries()
            .zip(&joined)
            .filter(|(_, answer)| answer.as_ref().is_ok_and(|answer| answer.lost))
            .map(|(holder, _)| holder.member_id.as_str())
            .collect();
        let accepts_loss = lost.len() > 1;
        if accepts_loss {
            (self.note)(&format!(
                "{} have lost their data since the restore began: what clients wrote before that may be missing",
                lost.join(" and ")
            ));
        }
        Ok(Begun::Now { accepts_loss })
    }

    /// Brings records to their primaries. A member that restarts takes the same records again: that changes nothing.
    pub async fn take_in(&self, id: u64, records: Vec<Record>) -> Result<(), Halted> {
        let mut batches: BTreeMap<u32, (u64, Vec<StoredRecord>)> = BTreeMap::new();
        let shift = u64::BITS - self.layout.partitions.len().ilog2();
        for record in records {
            let print = record.fingerprint();
            let primaries = &self.layout.partitions[(print.key >> shift) as usize].holders;
            if primaries.is_empty() {
                return Err(Halted::NoPrimary);
            }
            let stored = StoredRecord {
                position: record.position,
                state: record.state,
            };
            for place in primaries {
                let (sum, batch) = batches.entry(*place).or_default();
                *sum = sum.wrapping_add(print.record);
                batch.push(stored.clone());
            }
        }
        let sent = batches.into_iter().map(|(place, (sum, records))| async move {
            let holder = &self.layout.holders[place as usize];
            let request = &TakeInRequest {
                restore_id: id,
                records,
            };
            let send = |mut stub: MemberClient<M>| async move { stub.take_in(request.clone()).await };
            match self.insist(holder, send).await {
                Ok(taken) if taken.sum == sum => Ok(()),
                Ok(_) => Err(Halted::WrongSum(holder.member_id.clone())),
                Err(refused) => Err(refused.in_step(RestoreStep::Fill, holder)),
            }
        });
        try_join_all(sent).await.map(drop)
    }

    /// Reads are answered once all members have everything. No member forgets the restore before all know that.
    pub async fn end(&self, id: u64, begun: Begun) -> Result<(), Halted> {
        for everywhere in [false, true] {
            for holder in self.primaries() {
                let refused = match self.would_join(holder, id).await {
                    Ok(answer) if answer.again => None,
                    // It was told everything before, and goes on like any other.
                    Ok(answer) if answer.finished => continue,
                    Ok(_) => Some(Refused {
                        why: "it has lost its data meanwhile".to_owned(),
                        may_pass: false,
                    }),
                    Err(refused) => Some(refused),
                };
                match refused {
                    // It has lost its data since, and gets them back from the others.
                    Some(refused) if !refused.may_pass && (begun == Begun::AtItsEnd || everywhere) => {
                        continue;
                    }
                    Some(refused) => return Err(refused.in_step(RestoreStep::Fill, holder)),
                    None => {}
                }
                let accept_loss = begun == Begun::Now { accepts_loss: true };
                self.restored(holder, id, everywhere, accept_loss)
                    .await
                    .map_err(|refused| refused.in_step(RestoreStep::Fill, holder))?;
            }
        }
        Ok(())
    }

    /// Tells that a restore is over to members that may not have heard it. To all others that says nothing.
    pub async fn remind(&self, id: u64) {
        let holders = self.layout.holders.iter();
        join_all(holders.map(|holder| self.restored(holder, id, true, false))).await;
    }

    /// The members that hold data. Those that are only to join get them from these.
    fn primaries(&self) -> impl Iterator<Item = &Holder> {
        let partitions = self.layout.partitions.iter();
        let places: BTreeSet<u32> = partitions
            .flat_map(|primaries| primaries.holders.iter().copied())
            .collect();
        places
            .into_iter()
            .filter_map(|place| self.layout.holders.get(place as usize))
    }

    async fn part_of(&self, holder: &Holder) -> Result<RestoringResponse, Refused> {
        let send = |mut stub: MemberClient<M>| async move { stub.restoring(RestoringRequest {}).await };
        self.members.call(holder, send).await
    }

    async fn would_join(&self, holder: &Holder, id: u64) -> Result<RestoreResponse, Refused> {
        let request = RestoreRequest {
            restore_id: id,
            dry_run: true,
            ..RestoreRequest::default()
        };
        let send = |mut stub: MemberClient<M>| async move { stub.restore(request).await };
        self.members.call(holder, send).await
    }

    async fn restored(
        &self,
        holder: &Holder,
        id: u64,
        everywhere: bool,
        accept_loss: bool,
    ) -> Result<(), Refused> {
        let request = RestoredRequest {
            restore_id: id,
            everywhere,
            accept_loss,
        };
        let send = |mut stub: MemberClient<M>| async move { stub.restored(request).await };
        self.members.call(holder, send).await.map(drop)
    }

    /// Asks a member until it answers, refuses for good, or has been away too long.
    async fn insist<T, F>(&self, holder: &Holder, send: impl Fn(MemberClient<M>) -> F) -> Result<T, Refused>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let (began, mut noted) = (Instant::now(), false);
        loop {
            match self.members.call(holder, &send).await {
                Err(refused) if refused.may_pass && began.elapsed() < self.patience => {
                    if !std::mem::replace(&mut noted, true) {
                        (self.note)(&format!("{}: {}; trying again", holder.member_id, refused.why));
                    }
                    sleep(PAUSE).await;
                }
                answer => return answer,
            }
        }
    }
}

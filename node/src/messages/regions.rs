//! Converts the messages between regions, and link states.

use bytes::Bytes;
use dynamo_core::{
    formats::Formats,
    regions::{
        LinkState, QueueProgress, REGISTRATIONS_MAX, RegionName, RegionNames, RegionProfile, RegionStage,
        Registration, RepairPass, SourceReport,
    },
    types::ClusterId,
};
use dynamo_proto::{
    admin::region_link::State,
    peer::{
        NotificationQueueState, RegionHeader, RegionRegistration, RegionRepair, SourceReportResponse,
        region_header::Stage,
    },
};

pub(crate) fn cluster_id_to_proto(id: ClusterId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

pub(crate) fn profile_to_proto(profile: &RegionProfile) -> RegionHeader {
    let stage = match profile.stage {
        RegionStage::Undecided => Stage::Unspecified,
        RegionStage::New => Stage::New,
        RegionStage::Copying(_) => Stage::Copying,
        RegionStage::Complete(_) => Stage::Complete,
    };
    let registration = |(name, registration): (&RegionName, &Registration)| RegionRegistration {
        region: name.to_string(),
        generation: registration.generation,
        cluster_id: cluster_id_to_proto(registration.cluster),
        unlinked: registration.is_unlinked,
        heartbeat: registration.heartbeat,
    };
    RegionHeader {
        region: profile.names.own().to_string(),
        regions: profile.names.all().iter().map(ToString::to_string).collect(),
        cluster_id: cluster_id_to_proto(profile.cluster),
        stage: stage.into(),
        database_id: profile.stage.database().map_or_default(cluster_id_to_proto),
        registrations: profile.registrations.iter().map(registration).collect(),
        factor: profile.factor,
        partitions: profile.partitions,
        reap_grace_ms: profile.grace_ms,
        formats_written: profile.formats.generation(),
        ring_epoch: profile.ring_epoch,
        policies_digest: profile.policies_digest,
        revision: profile.protocol,
        value_bytes_max: profile.value_bytes_max,
        is_rollback_confirmed: profile.is_rollback_confirmed,
    }
}

/// Reverses [`profile_to_proto`]. The error describes the invalid field.
pub(crate) fn profile_from_proto(header: Option<&RegionHeader>) -> Result<RegionProfile, String> {
    let header = header.ok_or("the message has no region header")?;
    let cluster_id = |bytes: &Bytes| match bytes[..].try_into() {
        Ok(id) => Ok(ClusterId(id)),
        Err(_) => Err(format!("a cluster ID has {} bytes instead of 16", bytes.len())),
    };
    if header.registrations.len() > 2 * REGISTRATIONS_MAX {
        return Err(format!(
            "the header has {} registrations",
            header.registrations.len()
        ));
    }
    let registrations = header.registrations.iter().map(|entry| {
        let registration = Registration {
            generation: entry.generation,
            is_unlinked: entry.unlinked,
            cluster: cluster_id(&entry.cluster_id)?,
            heartbeat: entry.heartbeat,
        };
        let name = RegionName::new(&entry.region).map_err(|error| error.to_string())?;
        Ok((name, registration))
    });
    let names = RegionNames::new(&header.region, header.regions.iter().map(String::as_str));
    Ok(RegionProfile {
        names: names.map_err(|error| error.to_string())?,
        cluster: cluster_id(&header.cluster_id)?,
        stage: match header.stage() {
            Stage::Unspecified => RegionStage::Undecided,
            Stage::New => RegionStage::New,
            Stage::Copying => RegionStage::Copying(cluster_id(&header.database_id)?),
            Stage::Complete => RegionStage::Complete(cluster_id(&header.database_id)?),
        },
        registrations: registrations.collect::<Result<_, String>>()?,
        factor: header.factor,
        partitions: header.partitions,
        grace_ms: header.reap_grace_ms,
        formats: Formats::finished(header.formats_written),
        ring_epoch: header.ring_epoch,
        policies_digest: header.policies_digest,
        protocol: header.revision,
        value_bytes_max: header.value_bytes_max,
        is_rollback_confirmed: header.is_rollback_confirmed,
    })
}

pub(crate) fn queue_to_proto(queue: QueueProgress) -> NotificationQueueState {
    NotificationQueueState {
        id: queue.id,
        gaps: queue.gaps,
        issued: queue.issued,
        stored: queue.stored,
        confirmed: queue.confirmed,
        is_stalled: queue.is_stalled,
    }
}

pub(crate) fn source_report_from_proto(source: &RegionProfile, report: SourceReportResponse) -> SourceReport {
    let queues = report.queues.into_iter().map(|(member, queue)| {
        let queue = QueueProgress {
            id: queue.id,
            gaps: queue.gaps,
            issued: queue.issued,
            stored: queue.stored,
            confirmed: queue.confirmed,
            is_stalled: queue.is_stalled,
        };
        (member, queue)
    });
    SourceReport {
        cluster: source.cluster,
        is_complete: matches!(source.stage, RegionStage::Complete(_)),
        rings: (source.ring_epoch, report.newest_ring_hash),
        partitions: source.partitions,
        queues: queues.collect(),
        unavailable: report.unavailable.into_iter().collect(),
        has_pending_hints: report.has_pending_hints,
        third_region_pulls: report.third_region_pulls,
    }
}

pub(crate) fn repair_to_proto(pass: &RepairPass) -> RegionRepair {
    RegionRepair {
        id: pass.id,
        partitions: pass.partitions,
        unavailable: pass.unavailable.iter().cloned().collect(),
    }
}

pub(crate) fn link_state_to_proto(state: LinkState) -> State {
    match state {
        LinkState::Linked => State::Linked,
        LinkState::ClockSkew => State::ClockSkew,
        LinkState::Lagging => State::Lagging,
        LinkState::CatchingUp => State::CatchingUp,
        LinkState::RegionUnreachable => State::RegionUnreachable,
        LinkState::UpgradeUnfinished => State::UpgradeUnfinished,
        LinkState::RegionsDiffer => State::RegionsDiffer,
        LinkState::RolledBack => State::RolledBack,
        LinkState::Unlinked => State::Unlinked,
        LinkState::HasData => State::HasData,
    }
}

//! Reads the body of a request, within the bounds that messages of gRPC have.

use std::{future::poll_fn, pin::Pin, time::Duration};

use bytes::Bytes;
use http_body::Body as _;
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, timeout, timeout_at},
};
use tonic::{
    Status,
    body::Body,
    codegen::http::{StatusCode, header, request::Parts},
};

use super::answer::HttpError;
use crate::{
    failure::{Failure, Reason},
    grpc::inflow::{ARRIVAL, ByteBudget, SMALL_BYTES},
};

/// How long the rest of a body is read that nobody wants.
const DISCARD_MAX: Duration = Duration::from_secs(1);

/// The value, and its room among the requests in flight.
pub(super) async fn read(
    body: &mut Body,
    bytes_max: usize,
    room: &ByteBudget,
) -> Result<(Bytes, Option<OwnedSemaphorePermit>), HttpError> {
    let too_large = || {
        Failure::new(
            Reason::PutTooLarge,
            format!("the value may have at most {bytes_max} bytes"),
        )
    };
    // Before the first read, at which hyper would answer `Expect: 100-continue`.
    let length = body.size_hint().exact();
    if length.is_some_and(|length| length > bytes_max as u64) {
        return Err(too_large().into());
    }
    let (mut value, mut held, mut until) = (Vec::new(), None, Instant::now() + ARRIVAL);
    loop {
        if held.is_none() && length.unwrap_or(value.len() as u64) >= SMALL_BYTES {
            held = room.take(length.unwrap_or(bytes_max as u64)).await;
            until = Instant::now() + ARRIVAL;
        }
        let Ok(part) = timeout_at(until, next(body)).await else {
            let message = format!("the body did not come within {} s", ARRIVAL.as_secs());
            return Err(HttpError::new(
                StatusCode::REQUEST_TIMEOUT,
                "BODY_TIMED_OUT",
                message,
            ));
        };
        let Some(part) = part
            .transpose()
            .map_err(|_| Failure::invalid("the body broke off"))?
        else {
            return Ok((value.into(), held));
        };
        if value.len() + part.len() > bytes_max {
            drop((value, held));
            read_on(body).await;
            return Err(too_large().into());
        }
        value.extend_from_slice(&part);
    }
}

/// Disposes of a body that nobody has asked for. A client that waits for `100 Continue` sends none.
pub(super) async fn discard(head: &Parts, body: &mut Body) {
    if !body.is_end_stream() && !head.headers.contains_key(header::EXPECT) {
        read_on(body).await;
    }
}

/// Many clients send all before they read. If the connection were closed on them, they would not see the answer.
async fn read_on(body: &mut Body) {
    let rest = async { while let Some(Ok(_)) = next(body).await {} };
    let _ = timeout(DISCARD_MAX, rest).await;
}

async fn next(body: &mut Body) -> Option<Result<Bytes, Status>> {
    let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await?;
    Some(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

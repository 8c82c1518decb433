//! Typed handles for CRDT keys. Unlike [`Update`], they check the type of the value that they read, and fetch
//! the context for a removal themselves.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    client::{Client, invalid_argument},
    error::Error,
    typed::{MapValue, Typed},
    types::{Context, OpId, WriteOptions},
    update::{MapUpdate, Update},
};

macro_rules! handle {
    ($name:ident, $constructor:ident, $doc:literal) => {
        #[doc = $doc]
        ///
        /// Reading a key of another type, or writing to a bucket of another type, fails with
        /// [`Error::InvalidArgument`]. Other errors are those of [`Client::find`] and [`Client::put`].
        #[derive(Debug, Clone)]
        #[must_use = "a handle sends nothing until one of its operations is awaited"]
        pub struct $name(Update);

        impl Client {
            #[doc = concat!("Returns a [`", stringify!($name), "`] for a key in this client's bucket.")]
            pub fn $constructor(&self, key: impl AsRef<[u8]>) -> $name {
                $name(self.update(self.bucket(), key))
            }
        }

        impl $name {
            /// Restarts the value's TTL with the write. See [`Update::ttl`].
            pub fn ttl(self, ttl: Duration) -> Self {
                Self(self.0.ttl(ttl))
            }

            /// Sets a TTL only if the write creates the value. See [`Update::initial_ttl`].
            pub fn initial_ttl(self, ttl: Duration) -> Self {
                Self(self.0.initial_ttl(ttl))
            }

            /// Sets the write's idempotency key. Repeat a write whose outcome is unknown with the same key,
            /// and never use that key for another write. See [`Update`] for the limits of deduplication.
            pub fn op_id(self, op_id: OpId) -> Self {
                Self(self.0.options(WriteOptions {
                    op_id: Some(op_id),
                    ..WriteOptions::default()
                }))
            }
        }
    };
}

handle!(CounterHandle, counter, "A counter. Concurrent increments add up.");
handle!(
    SetHandle,
    set,
    "A set. An addition wins against a concurrent removal."
);
handle!(
    FlagHandle,
    flag,
    "A flag. An enable wins against a concurrent disable."
);
handle!(
    RegisterHandle,
    register,
    "A register. The last write by the coordinators' clocks wins."
);
handle!(
    MapHandle,
    map,
    "A map whose fields are counters, sets, flags and registers."
);

/// The result of [`CounterHandle::add_in_window`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct WindowCount {
    /// The counter's value after the increment.
    pub count: i64,
    /// The time until the counter expires. It is the whole window if the node does not report an expiry.
    pub remaining: Duration,
}

impl CounterHandle {
    /// Reads the counter's value, or 0 if the key is absent.
    pub async fn get(&self) -> Result<i64, Error> {
        let found = read(&self.0, "counter", Typed::counter).await?;
        Ok(found.map_or(0, |(sum, _)| sum))
    }

    /// Adds `by`, which may be negative, and returns the coordinator's sum after the update. Concurrent
    /// increments at other coordinators may be missing from that sum.
    pub async fn add(self, by: i64) -> Result<i64, Error> {
        let updated = self.0.returning().increment(by).await?;
        Ok(updated.value.as_ref().and_then(Typed::counter).unwrap_or(0))
    }

    /// Like [`Self::add`] with `window` as the initial TTL, for a rate limiter. Also returns the time until
    /// the window ends.
    pub async fn add_in_window(self, by: i64, window: Duration) -> Result<WindowCount, Error> {
        let updated = self.0.in_window(window).returning().increment(by).await?;
        Ok(WindowCount {
            count: updated.value.as_ref().and_then(Typed::counter).unwrap_or(0),
            remaining: match updated.expires_in_ms {
                0 => window,
                remaining_ms => Duration::from_millis(remaining_ms),
            },
        })
    }
}

impl SetHandle {
    /// Returns the members in ascending order; none if the key is absent.
    pub async fn members(&self) -> Result<Vec<Bytes>, Error> {
        let found = read(&self.0, "set", |value| value.set().map(<[_]>::to_vec)).await?;
        Ok(found.map_or_default(|(members, _)| members))
    }

    /// Adds members. Sends nothing if there are none.
    pub async fn add<B: AsRef<[u8]>>(self, members: impl IntoIterator<Item = B>) -> Result<(), Error> {
        self.0.ttls_ms()?;
        let members = Vec::from_iter(members);
        if !members.is_empty() {
            self.0.add(members).await?;
        }
        Ok(())
    }

    /// Reads the set and removes members. Writes nothing if the key is absent.
    pub async fn remove<B: AsRef<[u8]>>(self, members: impl IntoIterator<Item = B>) -> Result<(), Error> {
        self.0.ttls_ms()?;
        let members = Vec::from_iter(members);
        if !members.is_empty()
            && let Some(((), context)) = read(&self.0, "set", |value| value.set().map(|_| ())).await?
        {
            self.0.context(&context).remove(members).await?;
        }
        Ok(())
    }
}

impl FlagHandle {
    /// Returns whether the flag is enabled; false if the key is absent.
    pub async fn get(&self) -> Result<bool, Error> {
        let found = read(&self.0, "flag", Typed::flag).await?;
        Ok(found.is_some_and(|(is_enabled, _)| is_enabled))
    }

    /// Enables the flag.
    pub async fn enable(self) -> Result<(), Error> {
        self.0.enable().await.map(drop)
    }

    /// Reads the flag and disables it. Writes nothing if the key is absent.
    pub async fn disable(self) -> Result<(), Error> {
        self.0.ttls_ms()?;
        if let Some((_, context)) = read(&self.0, "flag", Typed::flag).await? {
            self.0.context(&context).disable().await?;
        }
        Ok(())
    }
}

impl RegisterHandle {
    /// Reads the register's value, or `None` if the key is absent.
    pub async fn get(&self) -> Result<Option<Bytes>, Error> {
        let found = read(&self.0, "register", |value| value.register().cloned()).await?;
        Ok(found.map(|(value, _)| value))
    }

    /// Replaces the register's value. Among concurrent writes, the last one wins.
    pub async fn set(self, value: impl Into<Bytes>) -> Result<(), Error> {
        self.0.register(value).await.map(drop)
    }
}

impl MapHandle {
    /// Reads the map's fields, grouped by CRDT type. The result is empty if the key is absent.
    pub async fn get(&self) -> Result<MapValue, Error> {
        let found = read(&self.0, "map", Typed::map_value).await?;
        Ok(found.map_or_default(|(fields, _)| fields))
    }

    /// Applies several field operations atomically. If any of them is a removal, the map is read first; if
    /// the key is absent, the removals are dropped. An update without operations sends nothing.
    pub async fn update(self, changes: MapUpdate) -> Result<(), Error> {
        let (mut update, mut changes) = (self.0, changes.without_empty_sets());
        update.ttls_ms()?;
        if changes.has_removals() {
            match read(&update, "map", |value| value.map().map(|_| ())).await? {
                Some(((), context)) => update = update.context(&context),
                None => changes = changes.without_removals(),
            }
        }
        if changes != MapUpdate::new() {
            update.map(changes).await?;
        }
        Ok(())
    }

    /// Adds `by` to a counter field.
    pub async fn increment(self, field: impl Into<Bytes>, by: i64) -> Result<(), Error> {
        self.update(MapUpdate::new().increment(field, by)).await
    }

    /// Sets a register field.
    pub async fn set(self, field: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.update(MapUpdate::new().register(field, value)).await
    }

    /// Removes all fields with this name, whatever their type.
    pub async fn remove(self, field: impl Into<Bytes>) -> Result<(), Error> {
        self.update(MapUpdate::new().remove(field)).await
    }
}

/// Reads a handle's key and returns its value and context, or `None` if the key is absent. `extract` returns
/// `None` for a value that is not of the type `kind`.
async fn read<T>(
    target: &Update,
    kind: &str,
    extract: impl FnOnce(&Typed) -> Option<T>,
) -> Result<Option<(T, Context)>, Error> {
    let found = target.find().await?;
    if found.is_absent() {
        return Ok(None);
    }
    let Some(value) = found.typed.as_ref().and_then(extract) else {
        let actual = found.typed.as_ref().map_or("plain value", Typed::kind);
        return Err(invalid_argument(format!(
            "the key holds a {actual}, not a {kind}"
        )));
    };
    Ok(Some((value, found.context)))
}

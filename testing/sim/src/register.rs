//! The history of a key that is written only conditionally, as its clients observed it.
//! [`crate::invariants::linearizability`] checks the history.

/// A position in the order of all invocations and responses of one key.
pub type Tick = u64;

/// The value of a key: the number of the put that wrote it, or `None` if the key has no value.
pub type RegisterValue = Option<u32>;

/// The outcome of a conditional write over all its attempts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConditionalOutcome {
    /// The write may take effect at any later time, or never.
    Unknown,
    /// The first acknowledgement arrived at `ended`.
    Applied { ended: Tick, token: u64 },
    /// The condition failed.
    Rejected,
    /// Every attempt was reported as not applied.
    NotApplied,
}

/// A conditional put or delete, including its retries. A put's value is its number, so values are unique.
#[derive(Clone, Copy, Debug)]
pub struct ConditionalWrite {
    pub began: Tick,
    /// The value that the write replaces. `None` for a create.
    pub expected: RegisterValue,
    pub is_delete: bool,
    pub outcome: ConditionalOutcome,
}

/// A linearizable get, or the current value in the response to a failed condition.
#[derive(Clone, Copy, Debug)]
pub struct RegisterRead {
    pub began: Tick,
    pub ended: Tick,
    pub value: RegisterValue,
    pub token: u64,
}

#[derive(Clone, Debug, Default)]
pub struct RegisterHistory {
    /// A write's number is its index.
    pub writes: Vec<ConditionalWrite>,
    pub reads: Vec<RegisterRead>,
    last_tick: Tick,
}

impl RegisterHistory {
    /// Returns the position of an event that happens now.
    pub fn tick(&mut self) -> Tick {
        self.last_tick += 1;
        self.last_tick
    }

    /// Records the start of a write, and returns its number.
    pub fn begin_write(&mut self, expected: RegisterValue, is_delete: bool) -> u32 {
        let began = self.tick();
        self.writes.push(ConditionalWrite {
            began,
            expected,
            is_delete,
            outcome: ConditionalOutcome::Unknown,
        });
        self.writes.len() as u32 - 1
    }

    /// Records the first acknowledgement of the write `number`.
    pub fn acknowledge(&mut self, number: u32, token: u64) {
        let ended = self.tick();
        self.writes[number as usize].outcome = ConditionalOutcome::Applied { ended, token };
    }

    /// Records a read that ends now.
    pub fn end_read(&mut self, began: Tick, value: RegisterValue, token: u64) {
        let ended = self.tick();
        self.reads.push(RegisterRead {
            began,
            ended,
            value,
            token,
        });
    }

    pub fn write(&self, number: u32) -> &ConditionalWrite {
        &self.writes[number as usize]
    }
}

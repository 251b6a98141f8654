//! Can recovery tell a torn write from a flipped bit?
//!
//! The log is a row of *slots*, and a *sector* holds two of them. A *frame* is a header slot and a
//! few payload slots, so frames share sectors. A power cut leaves each sector of a write either old
//! or new. Recovery must discard such a frame, and must refuse to start if an acknowledged frame is
//! damaged.
//!
//! The code is in `crates/wal/src/sector.rs` and `crates/wal/src/recovery/mod.rs`.

use std::ops::Range;

use stateright::{Model, Property};

use crate::Case;

const SECTORS: usize = 4;
const SLOTS_PER_SECTOR: usize = 2;
const SLOTS: usize = SECTORS * SLOTS_PER_SECTOR;
const PAYLOAD_SLOTS_MAX: usize = 4;
const WRITES_MAX: u8 = 4;

pub const CASES: &[Sectors] = &[
    Sectors { file: File::New, mutant: None },
    Sectors { file: File::Recycled, mutant: None },
    Sectors { file: File::New, mutant: Some(Mutant::AlwaysTorn) },
    Sectors { file: File::New, mutant: Some(Mutant::NeverTorn) },
    Sectors { file: File::New, mutant: Some(Mutant::OnlyHeaderSector) },
    Sectors { file: File::New, mutant: Some(Mutant::TornIfZeros) },
    Sectors { file: File::Recycled, mutant: Some(Mutant::TornIfZeros) },
];

#[derive(Debug, Clone, Copy)]
pub struct Sectors {
    file: File,
    mutant: Option<Mutant>,
}

/// What the file holds before the first write.
#[derive(Debug, Clone, Copy)]
enum File {
    New,
    Recycled,
}

/// Other ways to judge an invalid last frame.
#[derive(Debug, Clone, Copy)]
enum Mutant {
    /// It is always a torn write.
    AlwaysTorn,
    /// It is always corruption.
    NeverTorn,
    /// Only the sector with its header is checked.
    OnlyHeaderSector,
    /// It is a torn write if one of its sectors has only zeros. etcd does this.
    TornIfZeros,
}

/// A frame. As a header, it also stands for the checksum of the payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Frame {
    /// Differs between any two writes, so that their payloads differ.
    number: u8,
    payload_slots: usize,
    has_only_zeros: bool,
}

impl Frame {
    fn slots(self) -> Vec<Slot> {
        let payload = if self.has_only_zeros { Slot::Zeros } else { Slot::Payload(self.number) };
        let mut slots = vec![Slot::Header(self)];
        slots.resize(1 + self.payload_slots, payload);
        slots
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Slot {
    Zeros,
    Header(Frame),
    Payload(u8),
    /// Bytes from the earlier use of a recycled file, or bytes with a flipped bit.
    Garbage,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Log {
    slots: [Slot; SLOTS],
    /// Whether each sector has only zeros, or else matches its own checksum.
    is_intact: [bool; SECTORS],
    /// The slot after the last acknowledged frame.
    acknowledged: usize,
    writes: u8,
    has_flip: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Append(Frame),
    /// The power fails during an append. Only these sectors of it reach the disk.
    Tear(Frame, [bool; SECTORS]),
    FlipBit {
        slot: usize,
    },
}

enum Recovery {
    /// The member starts, and writes its next frame at this slot.
    Continues(usize),
    Refuses,
}

impl Sectors {
    fn recover(&self, log: &Log) -> Recovery {
        let mut tail = 0;
        while tail < SLOTS {
            // Without a header, the length of the frame is unknown. Only its first slot counts.
            let expected = match log.slots[tail] {
                Slot::Header(frame) => frame.slots(),
                _ => return self.judge(log, tail..tail + 1),
            };
            let frame = tail..tail + expected.len();
            if log.slots[frame.clone()] != expected {
                return self.judge(log, frame);
            }
            tail = frame.end;
        }
        Recovery::Continues(tail)
    }

    /// Decides whether the invalid frame in these slots is a torn write.
    fn judge(&self, log: &Log, frame: Range<usize>) -> Recovery {
        let mut sectors = sectors_of(&frame);
        let has_only_zeros = |sector| slots_of(sector).all(|slot| log.slots[slot] == Slot::Zeros);
        let is_unused = frame.len() == 1 && log.slots[frame.start] == Slot::Zeros;
        let is_torn = match self.mutant {
            None => sectors.all(|sector| log.is_intact[sector]),
            Some(Mutant::AlwaysTorn) => true,
            Some(Mutant::NeverTorn) => is_unused,
            Some(Mutant::OnlyHeaderSector) => log.is_intact[sectors.start],
            Some(Mutant::TornIfZeros) => is_unused || sectors.any(has_only_zeros),
        };
        if is_torn { Recovery::Continues(frame.start) } else { Recovery::Refuses }
    }
}

fn sectors_of(slots: &Range<usize>) -> Range<usize> {
    slots.start / SLOTS_PER_SECTOR..slots.end.div_ceil(SLOTS_PER_SECTOR)
}

fn slots_of(sector: usize) -> Range<usize> {
    sector * SLOTS_PER_SECTOR..(sector + 1) * SLOTS_PER_SECTOR
}

impl Log {
    /// Writes a frame at `tail`, and returns its end. Each sector is written as a whole: it keeps
    /// the earlier frames, and has zeros after this one.
    fn write(&mut self, tail: usize, frame: Frame, reaches_disk: [bool; SECTORS]) -> Option<usize> {
        let mut new = [&self.slots[..tail], &frame.slots()].concat();
        let end = new.len();
        if end > SLOTS {
            return None;
        }
        new.resize(SLOTS, Slot::Zeros);
        for sector in sectors_of(&(tail..end)).filter(|sector| reaches_disk[*sector]) {
            self.slots[slots_of(sector)].copy_from_slice(&new[slots_of(sector)]);
            self.is_intact[sector] = true;
        }
        self.writes += 1;
        Some(end)
    }
}

impl Model for Sectors {
    type State = Log;
    type Action = Step;

    fn init_states(&self) -> Vec<Log> {
        // The sectors of a recycled file still have their checksums from its earlier use.
        let slot = match self.file {
            File::New => Slot::Zeros,
            File::Recycled => Slot::Garbage,
        };
        vec![Log { slots: [slot; SLOTS], is_intact: [true; SECTORS], acknowledged: 0, writes: 0, has_flip: false }]
    }

    fn actions(&self, log: &Log, steps: &mut Vec<Step>) {
        if !log.has_flip {
            steps.extend((0..SLOTS).map(|slot| Step::FlipBit { slot }));
        }
        if log.writes == WRITES_MAX {
            return;
        }
        for payload_slots in 1..=PAYLOAD_SLOTS_MAX {
            for has_only_zeros in [false, true] {
                let frame = Frame { number: log.writes, payload_slots, has_only_zeros };
                steps.push(Step::Append(frame));
                for subset in 0..1 << SECTORS {
                    steps.push(Step::Tear(frame, std::array::from_fn(|sector| subset >> sector & 1 == 1)));
                }
            }
        }
    }

    /// The member restarts before each step.
    fn next_state(&self, before: &Log, step: Step) -> Option<Log> {
        let Recovery::Continues(tail) = self.recover(before) else { return None };
        let mut log = before.clone();
        match step {
            Step::Append(frame) => log.acknowledged = log.write(tail, frame, [true; SECTORS])?,
            Step::Tear(frame, reaches_disk) => _ = log.write(tail, frame, reaches_disk)?,
            Step::FlipBit { slot } => {
                log.slots[slot] = Slot::Garbage;
                log.is_intact[slot / SLOTS_PER_SECTOR] = false;
                log.has_flip = true;
            }
        }
        Some(log)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("no acknowledged frame is discarded", |model, log| match model.recover(log) {
                Recovery::Continues(tail) => tail >= log.acknowledged,
                Recovery::Refuses => true,
            }),
            Property::<Self>::always("power cuts need no operator", |model, log| {
                log.has_flip || matches!(model.recover(log), Recovery::Continues(_))
            }),
            Property::<Self>::sometimes("the file is full", |_, log| log.acknowledged == SLOTS),
        ]
    }
}

impl Case for Sectors {
    fn is_mutant(&self) -> bool {
        self.mutant.is_some()
    }
}

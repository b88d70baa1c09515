//! Bugs that are planted on purpose, to see that the simulator finds them. A bug that it does not find is a missing test.
//!
//! In the product [`planted`] is the constant `false` and its marks compile to nothing: the switch is `--cfg millrace_planted`, which
//! only `make sim MUTANTS=1` sets, and no Cargo feature, which some build of the whole workspace could switch on for all. Where a mark
//! stands it says how the rule beside it is easily got wrong; what each bug breaks and who finds it is in `tests/sim/src/mutants.rs`.

/// Lists the bugs once.
macro_rules! bugs {
    ($(#[doc = $about:literal] $area:ident { $($(#[doc = $what:literal])+ $bug:ident,)+ })+) => {
        /// The part of the system that a bug is in. It tells the simulator which worlds can show the bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Area {
            $(#[doc = $about] $area,)+
        }

        /// A bug. One is planted at a time.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($($(#[doc = $what])+ $bug,)+)+
        }

        impl Bug {
            /// Every bug.
            pub const ALL: &[Self] = &[$($(Self::$bug,)+)+];

            /// What is done wrong.
            #[must_use]
            pub fn what(self) -> &'static str {
                match self {
                    $($(Self::$bug => concat!($($what),+).trim(),)+)+
                }
            }

            /// Where the bug is.
            #[must_use]
            pub const fn area(self) -> Area {
                match self {
                    $($(Self::$bug)|+ => Area::$area,)+
                }
            }
        }
    };
}

bugs! {
    /// The mechanisms of a cluster: KV transfer, the block pool, the KV index and the log.
    Cluster {
        // The hand-over, receiving.
        /// A cell whose digest is wrong counts as arrived.
        SkipDigest,
        /// A hand-over is whole when its manifest is there.
        DecodeEarly,
        /// Credit is given once and never extended.
        CreditWithheld,
        /// The receiver gives up without a word to the sender.
        AbortUnsaid,
        /// Streams may write after the slots were given away.
        GateLeftOpen,
        /// A ticket that asks for slots outlives its attempt.
        AskKept,
        // The hand-over, sending.
        /// Cells leave whether or not the receiver's credit allows.
        CreditOverrun,
        /// The receiver's refusal is not heard.
        DeclineUnheard,
        /// The manifest leaves before the last cells.
        FinEarly,
        /// Cells leave before they are computed.
        SendUncomputed,
        /// A sender does not hear that the link is gone.
        LossUnheard,
        /// Blocks are given back while streams still read them.
        FreeUndrained,
        /// The first block that the receiver lacks is not sent.
        SkipOneBlock,
        /// A link's turn is never given back.
        TurnKept,
        /// Spans leave however many bytes of a link are on their way.
        TurnAlways,
        /// A node that did not answer once is refused for ever.
        DoubtForGood,
        /// A ticket that found no room for its hand-over in time is dropped without a word.
        RefusalUnsaid,
        // The pool.
        /// A slot is given out again under its old generation.
        GenerationKept,
        /// A slot that is given out stays on the free list.
        SlotTwice,
        /// A block that comes into use stays in the order of eviction.
        EvictInUse,
        /// A pinned block counts as nobody's.
        EvictPinned,
        /// A cached block is used without a reference.
        HitUnheld,
        /// An eviction is not told.
        EvictionUnsaid,
        // The batch.
        /// A sequence gives its slots back twice.
        FreeTwice,
        /// A sequence ends and keeps its slots.
        FreeForgotten,
        /// Slots of a sequence that failed are given away while streams may read them.
        FreeEarly,
        /// A cancelled attempt computes on when a step is in flight.
        CancelIgnored,
        /// A cancelled attempt gives back the slots that the step in flight writes.
        CancelInFlight,
        /// A reserved block can be found before anything has arrived in it.
        PublishUnverified,
        /// A block can be found before it is computed.
        PublishEarly,
        /// A sequence that computes or arrives has no deadline.
        DeadlineForgotten,
        /// A sequence that is being sent can be preempted.
        PreemptSent,
        /// A preempted sequence counts as computed.
        RecomputeSkipped,
        /// A prompt that is cached to its last token computes nothing.
        NothingToCompute,
        /// A step computes the token before the one that is meant.
        TokenOffByOne,
        /// A resumed answer counts its tokens from 0 again.
        ResumeIndex,
        /// A token is delivered twice.
        IndexTwice,
        /// The token that ends an answer does not end it.
        EndUnseen,
        /// All of a prompt counts as found cached.
        UsageWrong,
        // Identity and drawing.
        /// The name of a block does not depend on the blocks before it.
        HashWithoutParent,
        /// The name of a block does not depend on the tenant.
        HashWithoutTenant,
        /// The name of a block does not depend on the salt.
        HashWithoutSalt,
        /// The digest of a cell does not depend on its place.
        DigestWithoutPlace,
        /// A seeded draw counts the tokens of the step instead of the positions of the sequence.
        DrawByStep,
        // What caches say of themselves.
        /// An old acknowledgement counts for the report that is under way.
        AckOfAnother,
        /// A report is applied though one before it is missing.
        DeltaGap,
        /// A snapshot that reports have overtaken is applied.
        StaleSnapshot,
        /// The digest of a cache always agrees with the index.
        DigestAlwaysSame,
        /// The end of a leading run of blocks is taken for one later.
        PrefixOffByOne,
        // The cluster.
        /// An old incarnation speaks for the current one.
        EpochIgnored,
        /// A process that starts anew gets the incarnation of the one before.
        RestartKeepsEpoch,
        /// Leases do not end.
        LeaseEndless,
        /// The blocks of a dead node stay in the index.
        DeadKeepsBlocks,
        /// A snapshot of the state forgets how far a node's reports were applied.
        SnapshotForgetsSeq,
        /// A cordoned or draining node takes new requests.
        CordonIgnored,
        /// A node that is not to be used is routed to.
        DeadRoutable,
        /// A node that failed this request gets it again though others can do it.
        ExcludedChosen,
        // The log: planted in `millrace-log`, which knows nothing of this list, by whoever opens a replica.
        /// A read is answered without asking the quorum.
        StaleRead,
        /// Appends are acknowledged before they are synced.
        EarlyAck,
    }
    /// Storage tiers and fetches.
    Tier {
        /// A record is used without comparing its checksums.
        RecordUnverified,
        /// A load counts a block of which only the first layer has arrived.
        HalfBlockLoaded,
        /// A load counts a part although the part before it fell short.
        GapSkipped,
        /// A cancelled load keeps its gate open.
        LoadGateLeftOpen,
        /// A fetched chain is released while streams still read it.
        ServedFreedEarly,
        /// A block that leaves the disk stays in the KV index.
        DiskLossUnsaid,
        /// An operator's eviction leaves the disk alone.
        EvictionMissesDisk,
        /// A tenant may exceed its quota.
        QuotaIgnored,
        /// A node that starts does not carry out the evictions that it missed.
        MissedEvictionIgnored,
        /// A step beside a load may begin a layer that has not arrived.
        LayerAheadOfLoad,
        /// A step beside a load goes on although the load fell short.
        FailedLoadComputed,
        /// A sweep deletes every record whose parent its one listing lacks.
        ListingTakenForSnapshot,
        /// A run takes a block from a slot that the pool has given to another.
        EvictedBlockWritten,
        /// A block that leaves a node's share stays in the KV index.
        WithdrawalUnsaid,
        /// A holder sends from its disk only what fits its free blocks at once.
        HolderSendsWhatFits,
        /// A fetch of most of a history keeps all of it from being written.
        FetchExcusesTooMuch,
        /// Admissions evict blocks that wait for their write.
        UnwrittenEvicted,
        /// One tenant's deletion ends the loads of all tenants.
        DeletionEndsLoads,
        /// A load does not go on after a damaged file.
        LoadEndsAtGap,
        /// A deletion does not wait for the write of its file.
        RemovalOvertakesWrite,
        /// Files are renamed as their writes end, not in the order of their jobs.
        RenamedOutOfOrder,
        /// A read does not wait for the write of its file.
        ReadOvertakesWrite,
        /// A node keeps no state at a request's breakpoints.
        BreakpointIgnored,
        /// The next turn supersedes the state at the end of a prefix that a client has marked.
        MarkedStateSuperseded,
        /// A node reports a block's move from its pool to its disk as an eviction.
        MoveCalledEviction,
        /// A node reports an operator's deletion as an eviction.
        DeletionCalledEviction,
        /// A gateway explains every load that fell short as an eviction.
        ShortLoadCalledEviction,
        /// A gateway says that the router passed over a node that is lost.
        LostNodePassedOver,
        /// A gateway calls blocks new if no node has them now.
        LostHistoryCalledNew,
        /// A drain offers only the sessions that are still in the working set.
        PausedHistoryDropped,
        /// A successor's silence ends the whole drain.
        DrainEndsAtSilence,
        /// After a power loss, no turn waits for the node that has its history on disk.
        RestartNotAwaited,
        /// A drain offers nothing that only the disk of a restarted node knows of.
        DiskHistoryDropped,
        /// A read into the pool gives its slots back before it returns.
        ReadHoldEndsEarly,
        /// A run that is stored by layer takes its last row from evicted blocks.
        LastRowUnchecked,
    }
    /// The gateway's queue and its sessions.
    Queue {
        /// Every tenant has the same weight.
        WeightIgnored,
        /// More weight counts as less.
        WeightInverted,
        /// Output costs a tenant nothing.
        OutputFree,
        /// A tenant that was idle may use up the service that it missed.
        IdleEarnsCredit,
        /// A light tenant queues behind a heavy one on the nodes.
        LightWaits,
        /// A tenant's requests go by arrival alone.
        SmallRequestsQueue,
        /// A request that cannot start at once is refused for its SLO.
        RefusedWithoutWait,
        /// A node takes a sequence only if its pool holds all of `max_tokens`.
        MaxTokensFilters,
        /// A long prompt waits for as long as shorter ones come.
        LongPromptStarves,
        /// Sessions are let in whether or not they fit in memory.
        SessionsThrash,
        /// One tenant's sessions may keep another's out.
        SessionsUnshared,
        /// A session waits for memory without a limit.
        HeldForGood,
        /// A session waits for memory although the nodes are idle.
        HeldBesideIdleNodes,
        /// Each tenant's first history fits, however many tenants there are.
        FirstHistoryAlwaysFits,
        /// Sessions may fill a disk, however slow it is.
        DiskAddsRoom,
        /// The room for sessions is one node's cache, divided by the number of nodes.
        CachesDividedTwice,
        /// A request is prefilled again and again while the decode pool is full.
        FullPoolRetried,
        /// A request waits for its best node, however long another one is free.
        WaitCostsNothing,
        /// Smaller requests pass a waiting one without end.
        ReservationIgnored,
        /// A gateway leaves space only to its own waiting requests.
        ReservationsLocal,
        /// A waiting request keeps others from blocks that are of no use to it yet.
        ReservedTooEarly,
        /// A gateway counts only its own flex work as free capacity.
        FlexLocal,
        /// Gateways do not hear what the others have charged.
        ChargesLocal,
        /// A tenant's prompts take as much of a step as they can.
        StepsUnshared,
        /// A node forgets a history while its next turn waits at a gateway.
        WaitingTurnUnheard,
    }
    /// The roles of nodes.
    Role {
        /// A node reports another role with every change in its work.
        ChangeUndamped,
        /// A pinned prefill node is given sequences.
        PinIgnored,
        /// A node in the decode role is dialed as a decode node, whatever its certificate says.
        DialedByCurrentRole,
    }
    /// Scheduling by deadline.
    Schedule {
        /// A step takes its longest time, whenever its tokens are due.
        TokenDeadlinesIgnored,
        /// Prompts go by deadline alone, so a large one makes many small ones late.
        NobodyYields,
        /// A long prompt that was refused yields again.
        RefusalForgotten,
        /// A request is refused although the operator chose to serve late.
        LateRefused,
        /// A request goes to a node although its sequence would miss the TPOT SLO there.
        DecodeOverfilled,
        /// A sequence on a draining node stops although no other node has a row for it.
        StoppedWithoutTarget,
    }
    /// An operator's routine work.
    Operation {
        /// The last coordinator with new files switches to them before any node has them.
        SwitchWithoutNodes,
        /// A rollout switches only when its last old node stops.
        SwitchAtLastNode,
        /// A node with weights that no coordinator has is ready.
        WrongWeightsReady,
        /// Requests wait for weights that only the operator can switch to.
        HeldWithoutRollout,
        /// Standby weights serve while the chosen ones have no node.
        StandbyTakesOver,
        /// Requests do not wait for a rollout that has stopped the last old node, so its coordinators never get ready.
        RolloutNotAwaited,
        /// A gateway that no leader answers refuses requests.
        UnconfirmedRefused,
        /// A gateway that lags behind the leader serves requests.
        LagIgnored,
        /// A leader sends no heartbeat during a sync.
        HeartbeatsAwaitSync,
        /// A leader whose disk hangs stays the leader.
        HungLeaderStays,
        /// A starved leader counts its ticks, and not the time, between two heartbeats.
        HeartbeatsByTicks,
        /// A learner keeps a leader that it does not hear.
        SilentLeaderKept,
        /// The end of a request is ignored if its session has a later one.
        OvertakenRequestKept,
        /// No session ends while its gateway often stalls.
        StallsKeepSessions,
        /// A rollout counts the nodes of both roles together.
        RolesCountedTogether,
        /// One pool rolls to its end while the other has not begun.
        FastPoolNotHeld,
        /// A node deletes an adapter's copy for a removal that is older than the adapter's last addition.
        StaleRemovalObeyed,
        /// A new node is ready before it has the adapters' copies.
        ReadyWithoutAdapters,
        /// A usage report that is proposed again counts again.
        UsageCountedTwice,
    }
}

/// Whether `bug` is planted: never, in the product.
#[cfg(not(millrace_planted))]
#[inline(always)]
#[must_use]
pub const fn planted(_bug: Bug) -> bool {
    false
}

#[cfg(millrace_planted)]
mod chosen {
    use core::sync::atomic::{AtomicUsize, Ordering};

    use super::Bug;

    /// The planted bug's number plus one, or 0 for none.
    static CHOSEN: AtomicUsize = AtomicUsize::new(0);

    /// Whether `bug` is planted.
    #[must_use]
    pub fn planted(bug: Bug) -> bool {
        CHOSEN.load(Ordering::Relaxed) == bug as usize + 1
    }

    /// Plants `bug` in the whole process, in place of the one before.
    pub fn plant(bug: Option<Bug>) {
        CHOSEN.store(bug.map_or(0, |bug| bug as usize + 1), Ordering::Relaxed);
    }
}

#[cfg(millrace_planted)]
pub use chosen::{plant, planted};

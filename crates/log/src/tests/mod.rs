//! Scenarios over three replicas in one process, wired by a network that can cut and drop. They run in virtual time, so a busy
//! machine deposes no leader. A replica that is alone has its real threads. The only real times are deadlines, generous ones.

mod batching;
mod cluster;
mod disk;
mod full;
mod history;
mod hostile;
mod members;
mod network;
mod ship;
mod syncing;
mod world;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use self::network::{Network, pause};
use super::codec::{Reader, put_bytes, put_u64};
use super::disk::{Disk, OsDisk};
use super::handle::start_on;
use super::testing::simdisk::SimDisk;
use super::*;

const DEADLINE: Duration = Duration::from_secs(60);
/// Founders, unless a test says otherwise.
const REPLICAS: u64 = 3;
/// Highest number that a replica may have.
const SLOTS: usize = 9;

type Applied = Arc<Mutex<Vec<(u64, Vec<u8>)>>>;

/// Remembers every command and where it was applied; answers with the index.
#[derive(Clone, Default)]
struct Journal(Applied);

impl StateMachine for Journal {
    type State = Vec<(u64, Vec<u8>)>;

    fn apply(&mut self, index: u64, command: &[u8]) -> Result<Vec<u8>, EntryError> {
        self.0.lock().unwrap().push((index, command.to_vec()));
        Ok(index.to_le_bytes().to_vec())
    }

    fn view(&self) -> Self::State {
        self.0.lock().unwrap().clone()
    }

    fn encode(state: &Self::State) -> Vec<u8> {
        let mut out = b"journal".to_vec();
        for (index, command) in state {
            put_u64(&mut out, *index);
            put_bytes(&mut out, command);
        }
        out
    }

    fn decode(bytes: &[u8]) -> Result<Self::State, RestoreError> {
        parse(bytes)
    }

    fn install(&mut self, state: Self::State) {
        *self.0.lock().unwrap() = state;
    }
}

fn parse(bytes: &[u8]) -> Result<Vec<(u64, Vec<u8>)>, RestoreError> {
    let bad = || RestoreError("not a journal".into());
    let mut reader = Reader(bytes.strip_prefix(b"journal").ok_or_else(bad)?);
    let mut commands = Vec::new();
    while !reader.0.is_empty() {
        let index = reader.u64().ok_or_else(bad)?;
        commands.push((index, reader.bytes().ok_or_else(bad)?.to_vec()));
    }
    Ok(commands)
}

/// What the network does with frames.
#[derive(Default)]
struct Faults {
    /// Bit `id` set: the replica is cut off.
    cut: AtomicU32,
    /// One frame in so many is lost; 0: none.
    lose_one_in: AtomicU64,
    /// One frame in so many is held back and overtaken by later ones; 0: none.
    delay_one_in: AtomicU64,
    /// Frames seen, with their senders, for tests that replay them; kept while `tap` is set.
    tapped: Mutex<Option<Vec<Vec<u8>>>>,
}

struct Cluster {
    log: LogLimits,
    founders: Vec<u64>,
    faults: Arc<Faults>,
    network: Arc<Mutex<Network>>,
    /// By id - 1; `None` while a replica is down.
    slots: Mutex<Vec<Option<RaftHandle>>>,
    journals: Vec<Journal>,
    disks: Vec<SimDisk>,
}

impl Cluster {
    fn start() -> Self {
        Self::found(&[1, 2, 3], LogLimits::default())
    }

    fn found(founders: &[u64], log: LogLimits) -> Self {
        let slots = Mutex::new(vec![None; SLOTS]);
        let faults = Arc::<Faults>::default();
        let network = Network::start(Arc::clone(&faults));
        let (journals, disks) = (vec![Journal::default(); SLOTS], (0..SLOTS).map(|_| SimDisk::default()).collect());
        let mut cluster = Self { log, founders: founders.to_vec(), faults, network, slots, journals, disks };
        founders.iter().for_each(|id| cluster.restart(*id));
        cluster
    }

    fn disk(&self, id: u64) -> &SimDisk {
        &self.disks[id as usize - 1]
    }

    /// Starts a replica from whatever is in its directory, with an empty state machine. One that is no founder joins.
    fn restart(&mut self, id: u64) {
        let journal = Journal::default();
        self.journals[id as usize - 1] = journal.clone();
        let founders = if self.founders.contains(&id) { self.founders.clone() } else { Vec::new() };
        let config = RaftConfig { log: self.log, ..test_config(id, founders, "/d".into()) };
        let handle = self.network.lock().unwrap().open(self.disk(id).clone(), config, journal);
        self.slots.lock().unwrap()[id as usize - 1] = Some(handle);
    }

    /// Ends a replica, whose host then loses power.
    async fn crash(&self, id: u64) {
        let handle = self.slots.lock().unwrap()[id as usize - 1].take().unwrap();
        stop(&handle).await;
        self.disk(id).crash(&mut |len| len / 2);
    }

    fn cut(&self, ids: &[u64]) {
        self.faults.cut.store(ids.iter().map(|id| 1 << id).sum(), Ordering::Relaxed);
    }

    fn handle(&self, id: u64) -> RaftHandle {
        self.slots.lock().unwrap()[id as usize - 1].clone().unwrap()
    }

    fn running(&self) -> Vec<RaftHandle> {
        self.slots.lock().unwrap().iter().flatten().cloned().collect()
    }

    /// Waits for a leader among the given replicas that all of them follow.
    async fn leader_of(&self, ids: &[u64]) -> RaftHandle {
        until("a leader", || {
            let seen: Vec<RaftStatus> = ids.iter().map(|id| self.handle(*id).status()).collect();
            let leader = seen.iter().find(|s| s.role == Role::Leader)?;
            seen.iter().all(|s| s.leader == Some(leader.id)).then(|| self.handle(leader.id))
        })
        .await
    }

    /// Makes one replica lead, whoever does now.
    async fn lead(&self, id: u64) {
        until("leadership", || {
            self.running().iter().for_each(|handle| handle.transfer_leader(id));
            (self.handle(id).status().role == Role::Leader).then_some(())
        })
        .await;
        self.commit(b"leads").await;
    }

    /// Waits until no running replica has entry `index` in its log any more: compaction runs beside them.
    async fn compacted(&self, index: u64) {
        until("compaction", || self.running().iter().all(|h| h.status().first_index > index).then_some(())).await;
    }

    async fn commit(&self, command: &[u8]) -> u64 {
        self.commit_by_leader(command).await.1
    }

    /// A replica that leads and has committed in its term.
    async fn leader(&self) -> RaftHandle {
        self.commit_by_leader(b"led").await.0
    }

    /// Proposes until it is acknowledged; a command may so be applied more than once. Gives who led, and the entry.
    async fn commit_by_leader(&self, command: &[u8]) -> (RaftHandle, u64) {
        let deadline = Instant::now() + DEADLINE;
        while Instant::now() < deadline {
            for handle in self.running() {
                if let Ok(answer) = handle.propose(command.to_vec()).await {
                    return (handle, u64::from_le_bytes(answer.try_into().unwrap()));
                }
            }
            pause(10).await;
        }
        panic!("not committed: {:?}", self.running().iter().map(RaftHandle::status).collect::<Vec<_>>());
    }

    async fn commit_many(&self, range: std::ops::Range<u32>) -> Vec<(u64, Vec<u8>)> {
        let mut acknowledged = Vec::new();
        for i in range {
            let command = format!("command {i}").into_bytes();
            acknowledged.push((self.commit(&command).await, command));
        }
        acknowledged
    }

    fn journal(&self, id: u64) -> Vec<(u64, Vec<u8>)> {
        self.journals[id as usize - 1].0.lock().unwrap().clone()
    }

    /// Waits until every running replica has applied all of `acknowledged`, then compares their whole journals.
    async fn agree_on(&self, acknowledged: &[(u64, Vec<u8>)]) {
        let last = self.commit(b"the last").await;
        let ids: Vec<u64> = self.running().iter().map(|h| h.status().id).collect();
        for id in &ids {
            until("all is applied", || (self.handle(*id).status().applied >= last).then_some(())).await;
        }
        let cut = |id: u64| self.journal(id).into_iter().filter(|(i, _)| *i <= last).collect::<Vec<_>>();
        let first = cut(ids[0]);
        for item in acknowledged {
            assert!(first.contains(item), "{item:?} was acknowledged and is lost");
        }
        for id in &ids {
            assert_eq!(cut(*id), first, "replica {id} differs from replica {}", ids[0]);
        }
    }
}

/// A cluster of one, whose frames go nowhere.
fn start_alone(disk: impl Disk + 'static, config: RaftConfig) -> Result<(RaftHandle, Journal), RaftStartError> {
    let journal = Journal::default();
    Ok((start_on(Arc::new(disk), config, journal.clone(), mpsc::channel(1).0)?, journal))
}

/// The same, when it leads.
async fn alone(disk: impl Disk + 'static, config: RaftConfig) -> (RaftHandle, Journal) {
    let (handle, journal) = start_alone(disk, config).unwrap();
    leads(&handle).await;
    (handle, journal)
}

async fn leads(handle: &RaftHandle) {
    until("it leads", || (handle.status().role == Role::Leader).then_some(())).await;
}

/// Commits a command; gives the number of its entry.
async fn put(handle: &RaftHandle, command: &[u8]) -> u64 {
    u64::from_le_bytes(handle.propose(command.to_vec()).await.unwrap().try_into().unwrap())
}

async fn stop(handle: &RaftHandle) {
    handle.shutdown();
    handle.stopped().await;
}

fn test_config(id: u64, voters: Vec<u64>, dir: PathBuf) -> RaftConfig {
    RaftConfig { tick: Duration::from_millis(20), reserve_bytes: 1 << 20, ..RaftConfig::new(id, voters, dir, "test") }
}

/// Polls until there is a value; panics after [`DEADLINE`].
async fn until<T>(what: &str, mut value: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + DEADLINE;
    loop {
        if let Some(value) = value() {
            return value;
        }
        assert!(Instant::now() < deadline, "waited in vain for: {what}");
        pause(5).await;
    }
}

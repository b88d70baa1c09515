//! The replicas of a scenario and the frames between them, in virtual time: a millisecond passes whenever the test's task waits.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::driver::Stop;

/// Decides election timeouts, and which frames the faults meet.
const SEED: u64 = 1;
/// Frames that wait to be overtaken before one of them goes on.
const HELD_MAX: usize = 4;

/// A frame with its sender and its receiver.
type Sent = (u64, u64, Vec<u8>);

pub(super) struct Network {
    now: Instant,
    random: StdRng,
    replicas: Vec<(u64, Stepped<Journal>)>,
    held: Vec<Sent>,
    faults: Arc<Faults>,
}

impl Network {
    /// Runs beside the test, which must have a runtime of one thread.
    pub fn start(faults: Arc<Faults>) -> Arc<Mutex<Self>> {
        assert_eq!(tokio::runtime::Handle::current().runtime_flavor(), tokio::runtime::RuntimeFlavor::CurrentThread);
        let network =
            Self { now: Instant::now(), random: StdRng::seed_from_u64(SEED), replicas: Vec::new(), held: Vec::new(), faults };
        let network = Arc::new(Mutex::new(network));
        let running = Arc::downgrade(&network);
        tokio::spawn(async move {
            while let Some(network) = running.upgrade() {
                network.lock().unwrap().step();
                tokio::task::yield_now().await;
            }
        });
        network
    }

    /// Adds a replica, which runs until it stops.
    pub fn open(&mut self, disk: SimDisk, config: RaftConfig, journal: Journal) -> RaftHandle {
        let id = config.id;
        let replica = Stepped::open(Arc::new(disk), config, journal, self.now, self.random.random()).unwrap();
        let handle = replica.handle().clone();
        self.replicas.push((id, replica));
        handle
    }

    fn step(&mut self) {
        self.now += Duration::from_millis(1);
        let mut sent = Vec::new();
        self.replicas.retain_mut(|(id, replica)| {
            let stop = replica.step(self.now).err();
            sent.extend(std::iter::from_fn(|| replica.next_frame()).map(|(to, frame)| (*id, to, frame)));
            let Some(stop) = stop else { return true };
            replica.driver.end(if let Stop::Failed(failure) = stop { Some(failure) } else { None });
            false
        });
        sent.into_iter().for_each(|sent| self.carry(sent));
    }

    fn carry(&mut self, mut sent: Sent) {
        if self.one_in(self.faults.delay_one_in.load(Ordering::Relaxed)) {
            self.held.push(sent);
            if self.held.len() < HELD_MAX {
                return;
            }
            sent = self.held.swap_remove(self.random.random_range(0..HELD_MAX));
        }
        let (from, to, frame) = sent;
        let is_cut = self.faults.cut.load(Ordering::Relaxed) & (1 << from | 1 << to) != 0;
        if is_cut || self.one_in(self.faults.lose_one_in.load(Ordering::Relaxed)) {
            return;
        }
        if let Some((_, receiver)) = self.replicas.iter().find(|(id, _)| *id == to) {
            receiver.handle().step(from, &frame);
        }
        if let Some(tapped) = self.faults.tapped.lock().unwrap().as_mut() {
            tapped.push(frame);
        }
    }

    fn one_in(&mut self, odds: u64) -> bool {
        odds > 0 && self.random.random_range(0..odds) == 0
    }
}

/// Lets so many virtual milliseconds pass, and a real one for a replica that has threads of its own.
pub(super) async fn pause(ms: u32) {
    std::thread::sleep(Duration::from_millis(1));
    for _ in 0..ms {
        tokio::task::yield_now().await;
    }
}

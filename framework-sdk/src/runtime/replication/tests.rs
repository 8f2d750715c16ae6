//! Replicates real directories and databases, without a network.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use allotment_proto::allot::replication_change::Change;
use allotment_proto::allot::{ReplicationBatch, ReplicationChange};
use redb::{ReadableDatabase as _, ReadableTableMetadata as _};

use super::backend::{self, DatabaseCommitter};
use super::group::{Admission, GroupMember, LocalReplica, ReplicaGroup, StartPolicy};
use super::log::{ChangeLog, StreamHandle};
use super::tree::{BLOCK_LEN, DataTree, path_to_wire};
use super::writer::{JOURNAL, ReplicaWriter};

const ROWS: redb::TableDefinition<'_, u64, &[u8]> = redb::TableDefinition::new("rows");

fn tree(root: &Path) -> DataTree {
    let mut tree = DataTree::new(root.to_owned(), Some("db".to_owned()), |path| {
        path.starts_with("files")
    });
    tree.is_write_once = |path| path.ends_with("once");
    tree.initialize().unwrap();
    tree
}

struct TestLeader {
    log: Arc<ChangeLog>,
    database: redb::Database,
    committer: DatabaseCommitter,
}

impl TestLeader {
    fn open(root: &Path) -> Self {
        let log = Arc::new(ChangeLog::new(tree(root)));
        let (database, committer) = backend::open(&log, 0).unwrap();
        log.update(|state| (state.is_loaded, state.is_serving) = (true, true));
        Self {
            log,
            database,
            committer,
        }
    }

    fn insert(&self, key: u64, len: usize) {
        let transaction = self.database.begin_write().unwrap();
        transaction
            .open_table(ROWS)
            .unwrap()
            .insert(key, vec![7; len].as_slice())
            .unwrap();
        self.committer.commit(transaction).unwrap();
    }

    /// Writes, replaces or deletes a file or a directory, and mirrors it.
    fn change_file(&self, rng: &mut fastrand::Rng) {
        let names = (0..rng.usize(1..4)).map(|_| ["a", "b", "c d"][rng.usize(..3)]);
        let relative: PathBuf = ["files"].into_iter().chain(names).collect();
        let path = self.log.tree.root.join(&relative);
        let _either = (fs::remove_dir_all(&path), fs::remove_file(&path));
        if rng.u8(..4) > 0 && fs::create_dir_all(path.parent().unwrap()).is_ok() {
            let len = [0, 1, 2000, BLOCK_LEN, 2 * BLOCK_LEN + 1][rng.usize(..5)];
            fs::write(&path, vec![rng.u8(..); len]).unwrap();
            // File times can be coarser than this loop.
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(rng.u64(..1 << 30));
            fs::File::open(&path).unwrap().set_modified(time).unwrap();
        }
        self.log.mirror(&[relative]).unwrap();
    }

    /// Starts a stream, and applies it until `is_done`. Returns the number of bytes sent.
    fn stream_to(&self, root: &Path, is_done: &AtomicBool) -> (ReplicaWriter, StreamHandle, usize) {
        self.stream_into(&tree(root), is_done)
    }

    fn stream_into(
        &self,
        tree: &DataTree,
        is_done: &AtomicBool,
    ) -> (ReplicaWriter, StreamHandle, usize) {
        let mut writer = ReplicaWriter::open(tree).unwrap().unwrap();
        let (listing, digests) = writer.inventory().unwrap();
        let (stream, _) = self.log.start_stream(Default::default(), listing).unwrap();
        let mut len = 0;
        std::thread::scope(|scope| {
            let differences =
                scope.spawn(|| self.log.send_differences(stream.id, &digests).unwrap());
            loop {
                let is_last = differences.is_finished() && is_done.load(Ordering::SeqCst);
                match stream.take_batch() {
                    Some(batch) => {
                        len += prost::Message::encoded_len(&batch);
                        writer.apply(batch).unwrap();
                    }
                    None if is_last => break,
                    None => std::thread::yield_now(),
                }
            }
        });
        (writer, stream, len)
    }

    fn copy_to(&self, root: &Path) -> usize {
        self.stream_to(root, &AtomicBool::new(true)).2
    }
}

/// The replicated entries with their contents, and the database.
fn contents(root: &Path) -> BTreeMap<PathBuf, Option<(usize, u32)>> {
    let paths = tree(root)
        .scan(Path::new(""))
        .unwrap()
        .into_keys()
        .chain(["db".into()]);
    let sum = |bytes: Vec<u8>| {
        let digest = super::tree::block_digest(&bytes);
        (
            bytes.len(),
            u32::from_le_bytes(digest[..4].try_into().unwrap()),
        )
    };
    paths
        .map(|path| (path.clone(), fs::read(root.join(path)).ok().map(sum)))
        .collect()
}

fn directories<const N: usize>() -> [tempfile::TempDir; N] {
    [(); N].map(|()| tempfile::tempdir().unwrap())
}

#[test]
fn a_copy_that_is_taken_during_writes_ends_up_identical() {
    let [from, to] = directories();
    let leader = TestLeader::open(from.path());
    for seed in 0..6 {
        let (mut rng, is_done) = (fastrand::Rng::with_seed(seed), AtomicBool::new(false));
        // The follower misses these.
        (0..10).for_each(|_| leader.change_file(&mut rng));
        leader.insert(rng.u64(..20), 400_000);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..20 {
                    leader.change_file(&mut rng);
                    leader.insert(rng.u64(..20), rng.usize(..100_000));
                }
                is_done.store(true, Ordering::SeqCst);
            });
            leader.stream_to(to.path(), &is_done);
        });
        assert_eq!(contents(to.path()), contents(from.path()), "seed {seed}");
    }
}

#[test]
fn a_returning_replica_gets_only_the_differences_and_keeps_its_own_files() {
    let [from, to] = directories();
    let leader = TestLeader::open(from.path());
    (0..30).for_each(|key| leader.insert(key, 200_000));
    fs::create_dir(from.path().join("files")).unwrap();
    fs::write(from.path().join("files/large"), vec![1; 5_000_000]).unwrap();
    fs::write(from.path().join("credentials.pem"), "leader").unwrap();
    fs::write(to.path().join("credentials.pem"), "follower").unwrap();
    assert!(leader.copy_to(to.path()) > 11_000_000);
    assert!(leader.copy_to(to.path()) < 100);

    leader.insert(99, 10);
    let len = leader.copy_to(to.path());
    assert!((BLOCK_LEN..2_500_000).contains(&len), "{len}");
    assert_eq!(contents(to.path()), contents(from.path()));
    assert_eq!(
        fs::read(to.path().join("credentials.pem")).unwrap(),
        b"follower"
    );
}

#[test]
fn a_crash_while_catching_up_leaves_the_old_state_or_the_new_one() {
    let [from, to] = directories();
    let (leader, mut rng) = (TestLeader::open(from.path()), fastrand::Rng::with_seed(1));
    leader.insert(0, 10);
    (0..10).for_each(|_| leader.change_file(&mut rng));
    leader.copy_to(to.path());
    let old = contents(to.path());
    leader.insert(1, 300_000);
    (0..10).for_each(|_| leader.change_file(&mut rng));

    let mut writer = ReplicaWriter::open(&tree(to.path())).unwrap().unwrap();
    let (listing, digests) = writer.inventory().unwrap();
    let (stream, _) = leader
        .log
        .start_stream(Default::default(), listing)
        .unwrap();
    leader.log.send_differences(stream.id, &digests).unwrap();
    let mut changes: Vec<_> = std::iter::from_fn(|| stream.take_batch())
        .flat_map(|it| it.changes)
        .collect();
    assert!(matches!(
        changes.pop().unwrap().change,
        Some(Change::Barrier(_))
    ));
    writer.apply(ReplicationBatch { changes }).unwrap();
    drop(writer);
    assert_eq!(
        contents(to.path()),
        old,
        "nothing changes before the barrier"
    );

    // The journal was complete, and the power failed with any part of it applied.
    let follower = tree(to.path());
    let saved = to.path().join("saved");
    let copy = |from: &Path, to: &Path| {
        let copied = std::process::Command::new("cp")
            .arg("-aT")
            .args([from, to])
            .status();
        assert!(copied.unwrap().success());
    };
    fs::rename(
        follower.private("journal.partial"),
        follower.private(JOURNAL),
    )
    .unwrap();
    copy(&follower.private(""), &saved);
    for _ in 0..2 {
        assert!(follower.complete_journal().unwrap());
        assert_eq!(contents(to.path()), contents(from.path()));
        copy(&saved, &follower.private(""));
    }
}

#[test]
fn a_follower_that_loses_any_unsynced_writes_has_every_acknowledged_commit() {
    let [from, to] = directories();
    let leader = TestLeader::open(from.path());
    leader.insert(0, 10);
    let (mut writer, stream, _) = leader.stream_to(to.path(), &AtomicBool::new(true));
    let mut rng = fastrand::Rng::with_seed(2);
    for n_acknowledged in 1..15 {
        leader.insert(n_acknowledged, rng.usize(..20_000));
        let batch = stream.take_batch().unwrap();
        let [crashed] = directories();
        let mut image = fs::read(to.path().join("db")).unwrap();
        for change in &batch.changes {
            match &change.change {
                Some(Change::Resize(len)) => image.resize(usize::try_from(*len).unwrap(), 0),
                Some(Change::Write(write)) => {
                    let offsets = (usize::try_from(write.offset).unwrap()..).step_by(512);
                    for (offset, sector) in
                        offsets.zip(write.data.chunks(512)).filter(|_| rng.bool())
                    {
                        image[offset..offset + sector.len()].copy_from_slice(sector);
                    }
                }
                _ => break,
            }
        }
        fs::write(crashed.path().join("db"), image).unwrap();
        let database = redb::Database::open(crashed.path().join("db")).unwrap();
        let rows = database
            .begin_read()
            .unwrap()
            .open_table(ROWS)
            .unwrap()
            .len()
            .unwrap();
        assert!(rows >= n_acknowledged, "{rows} rows of {n_acknowledged}");
        assert!(writer.apply(batch).unwrap().is_some());
    }
}

/// Overwrites a part of a file as a disk would, which leaves its time alone, or as `dd` would.
fn damage(path: &Path, keeps_time: bool, rng: &mut fastrand::Rng) {
    let (mut bytes, metadata) = (fs::read(path).unwrap(), fs::metadata(path).unwrap());
    let at = rng.usize(..bytes.len());
    let end = bytes.len().min(at + [1, 4096][rng.usize(..2)]);
    bytes[at..end].iter_mut().for_each(|byte| *byte ^= 0x10);
    fs::write(path, bytes).unwrap();
    let time = metadata.modified().unwrap() + std::time::Duration::from_secs((!keeps_time).into());
    fs::File::open(path).unwrap().set_modified(time).unwrap();
}

#[test]
fn damage_to_the_leader_reaches_no_copy_and_the_next_leader_repairs_it() {
    for seed in 0..12 {
        let ([sick, healthy, backup], mut rng) = (directories(), fastrand::Rng::with_seed(seed));
        let leader = TestLeader::open(sick.path());
        (0..20).for_each(|key| leader.insert(key, 3000));
        fs::create_dir(sick.path().join("files")).unwrap();
        for name in ["files/once", "files/other"] {
            fs::write(sick.path().join(name), vec![rng.u8(..); 9000]).unwrap();
        }
        leader.log.mirror(&["files".into()]).unwrap();
        leader.copy_to(healthy.path());
        match seed % 4 {
            0 => damage(&sick.path().join("db"), false, &mut rng),
            1 => damage(&sick.path().join("files/other"), true, &mut rng),
            2 => damage(&sick.path().join("files/once"), false, &mut rng),
            _ => {
                let local = leader.log.tree.load().unwrap();
                leader
                    .log
                    .tree
                    .save(&LocalReplica {
                        has_peers: true,
                        ..local
                    })
                    .unwrap();
                fs::remove_file(sick.path().join("files/once")).unwrap();
                assert!(leader.log.mirror(&["files".into()]).is_err());
            }
        }
        // A returning follower has the lost file, and a backup has nothing.
        let receiver = if seed % 4 == 3 { &healthy } else { &backup };
        let (listing, digests) = ReplicaWriter::open(&tree(receiver.path()))
            .unwrap()
            .unwrap()
            .inventory()
            .unwrap();
        let (stream, _) = leader
            .log
            .start_stream(Default::default(), listing)
            .unwrap();
        assert!(
            leader.log.send_differences(stream.id, &digests).is_err(),
            "seed {seed}"
        );
        let changes = std::iter::from_fn(|| stream.take_batch()).flat_map(|it| it.changes);
        assert!(
            changes
                .map(|it| it.change)
                .all(|it| !matches!(it, Some(Change::Barrier(_))))
        );

        let sick_tree = leader.log.tree.clone();
        assert!(sick_tree.disk.content_fault().is_some());
        leader.log.abandon();
        drop((stream, leader));
        let successor = TestLeader::open(healthy.path());
        assert_eq!(successor.log.position.borrow().sequence, 20);
        successor.stream_into(&sick_tree, &AtomicBool::new(true));
        assert_eq!(
            contents(sick.path()),
            contents(healthy.path()),
            "seed {seed}"
        );
        assert!(!sick_tree.has_damaged_files());
    }
}

#[test]
fn a_follower_with_any_set_of_damaged_files_never_passes_one_as_intact() {
    let [from] = directories();
    let leader = TestLeader::open(from.path());
    let files = [
        "files/a/once",
        "files/b/once",
        "files/a/other",
        "files/b/other",
    ];
    for name in files {
        let path = from.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name.repeat(500)).unwrap();
    }
    for seed in 0..24 {
        let ([to], mut rng) = (directories(), fastrand::Rng::with_seed(seed));
        leader.copy_to(to.path());
        let (has_peers, local) = (true, tree(to.path()).load().unwrap());
        tree(to.path())
            .save(&LocalReplica {
                has_peers,
                term: 1,
                ..local
            })
            .unwrap();
        for name in files
            .into_iter()
            .chain(["replica/checksums", "replica/checksums.extent"])
        {
            let path = to.path().join(name);
            match rng.u8(..10) {
                0 | 1 => damage(&path, rng.bool(), &mut rng),
                2 => fs::write(&path, "").unwrap(),
                3 => fs::remove_file(&path).unwrap(),
                _ => {}
            }
        }
        if seed % 4 == 0 {
            fs::remove_file(to.path().join("db")).unwrap();
        }
        // The first start must not hide the damage from the second.
        tree(to.path()).check_before_leading(true);
        let sick = tree(to.path());
        sick.check_before_leading(true);
        for name in files {
            let is_served =
                sick.disk.fault().is_none() && sick.check_file(name.as_ref(), None).is_ok();
            let is_intact =
                fs::read(to.path().join(name)).unwrap_or_default() == name.repeat(500).as_bytes();
            assert!(is_intact || !is_served, "seed {seed}: {name}");
        }
        leader.stream_into(&sick, &AtomicBool::new(true));
        assert_eq!(contents(to.path()), contents(from.path()), "seed {seed}");
        let repaired = tree(to.path());
        repaired.check_before_leading(true);
        assert_eq!(repaired.disk.health(), None, "seed {seed}");
    }
}

#[test]
fn later_checksums_do_not_hide_the_loss_of_earlier_ones() {
    let [root] = directories();
    let first = tree(root.path());
    fs::create_dir(root.path().join("files")).unwrap();
    for name in ["files/lost", "files/kept"] {
        fs::write(root.path().join("replica/checksums"), "").unwrap();
        fs::write(root.path().join(name), name).unwrap();
        first.record_changes(name.as_ref()).unwrap();
        first.sync_checksums().unwrap();
    }
    let lost = tree(root.path()).recorded("files/lost".as_ref());
    assert!(lost.unwrap().is_lost);
}

#[test]
fn a_torn_append_to_the_checksums_is_no_damage() {
    let [root] = directories();
    let (first, log) = (tree(root.path()), root.path().join("replica/checksums"));
    fs::create_dir(root.path().join("files")).unwrap();
    let [synced, written] = ["files/synced", "files/torn"].map(|name| {
        first.sync_checksums().unwrap();
        fs::write(root.path().join(name), name).unwrap();
        first.record_changes(name.as_ref()).unwrap();
        fs::read(&log).unwrap()
    });
    for len in (synced.len() - 1..written.len()).rev() {
        fs::write(&log, &written[..len]).unwrap();
        let second = tree(root.path());
        second.check_before_leading(false);
        assert_eq!(second.disk.health().is_some(), len < synced.len(), "{len}");
    }
}

#[test]
fn a_database_that_verifies_has_every_row_up_to_its_position() {
    let [root] = directories();
    let leader = TestLeader::open(root.path());
    (0..40).for_each(|key| leader.insert(key, 3000));
    let (image, mut n_rejected) = (fs::read(root.path().join("db")).unwrap(), 0);
    let used = image
        .chunks(4096)
        .enumerate()
        .filter(|(_, page)| page.iter().any(|it| *it != 0));
    for (index, _) in used {
        let ([copy], mut damaged) = (directories(), image.clone());
        damaged[index * 4096..][..4096].fill(0);
        fs::write(copy.path().join("db"), &damaged).unwrap();
        let verified = super::verify_database(&copy.path().join("db"));
        assert!(fs::read(copy.path().join("db")).unwrap() == damaged);
        if verified.is_err() {
            n_rejected += 1;
            continue;
        }
        let opened = TestLeader::open(copy.path());
        let table = opened
            .database
            .begin_read()
            .unwrap()
            .open_table(ROWS)
            .unwrap();
        let sequence = opened.log.position.borrow().sequence;
        assert!(
            sequence >= 39 && table.len().unwrap() == sequence,
            "page {index}"
        );
        assert!((0..sequence).all(|key| table.get(key).unwrap().unwrap().value() == [7; 3000]));
    }
    assert!(n_rejected >= 30, "{n_rejected}");
}

#[test]
fn a_replica_keeps_its_identity_when_one_of_its_two_records_is_damaged() {
    for (seed, name) in (0..40).zip(["id", "state.json"].into_iter().cycle()) {
        let ([root], mut rng) = (directories(), fastrand::Rng::with_seed(seed));
        let tree = tree(root.path());
        fs::write(root.path().join("db"), "rows").unwrap();
        let (group, term, has_peers) = (Some("g".to_owned()), 3, true);
        let member = LocalReplica {
            group,
            term,
            has_peers,
            ..tree.load().unwrap()
        };
        tree.save(&member).unwrap();
        damage(&tree.private(name), true, &mut rng);
        let found = tree.initialize().unwrap();
        assert!(found.id == member.id && found.has_peers, "seed {seed}");
        assert!(
            found == member || (found.group, found.term) == (None, 0),
            "seed {seed}"
        );
    }
}

#[test]
fn a_follower_changes_nothing_outside_the_replicated_paths() {
    let [root] = directories();
    fs::write(root.path().join("credentials.pem"), "key").unwrap();
    let outside = root.path().join("credentials.pem");
    for path in [
        "files/../credentials.pem",
        "credentials.pem",
        "replica/id",
        "db",
        "",
        outside.to_str().unwrap(),
    ] {
        let mut writer = ReplicaWriter::open(&tree(root.path())).unwrap().unwrap();
        let changes = [
            Change::Remove(path_to_wire(path.as_ref())),
            Change::Barrier(1),
        ];
        let changes = changes
            .map(|it| ReplicationChange { change: Some(it) })
            .into();
        assert!(
            writer.apply(ReplicationBatch { changes }).is_err(),
            "{path}"
        );
    }
    assert!(outside.exists());
}

#[test]
fn a_follower_waits_for_an_open_database() {
    let [root] = directories();
    let leader = TestLeader::open(root.path());
    assert!(ReplicaWriter::open(&tree(root.path())).unwrap().is_none());
    drop(leader);
    assert!(ReplicaWriter::open(&tree(root.path())).unwrap().is_some());
}

#[test]
fn a_replica_without_its_database_gets_a_new_identity() {
    let [root] = directories();
    let tree = tree(root.path());
    fs::write(root.path().join("db"), "rows").unwrap();
    let member = LocalReplica {
        group: Some("g".to_owned()),
        term: 3,
        ..tree.load().unwrap()
    };
    tree.save(&member).unwrap();
    assert_eq!(tree.initialize().unwrap(), member);

    fs::write(root.path().join("db"), "").unwrap();
    let emptied = tree.initialize().unwrap();
    assert!(emptied.id != member.id && emptied.group.is_none());
}

#[test]
fn only_a_directory_with_the_groups_state_may_lead_it() {
    let member = GroupMember {
        url: String::new(),
        host: String::new(),
        in_sync: true,
    };
    let alone = ReplicaGroup::founded_by("a", member.clone(), "leader");
    let mut pair = alone.clone();
    pair.members.insert("b".to_owned(), member);
    let replica = |id: &str, group: Option<&str>, has_data, has_peers| LocalReplica {
        id: id.to_owned(),
        group: group.map(str::to_owned),
        term: 1,
        has_data,
        has_peers,
    };
    let (empty, foreign) = (
        replica("x", None, false, false),
        replica("x", Some("x"), true, false),
    );
    for (local, group, joins, has_database, expected) in [
        (&empty, None, false, true, Admission::Found),
        (&empty, Some(&alone), false, true, Admission::Refuse),
        (&empty, Some(&alone), true, true, Admission::Follow),
        (&foreign, Some(&alone), true, true, Admission::Refuse),
        (&foreign, Some(&alone), false, false, Admission::Found),
        (&foreign, Some(&pair), false, false, Admission::Refuse),
        (
            &replica("b", Some("a"), true, true),
            Some(&pair),
            false,
            true,
            Admission::Candidate,
        ),
        (
            &replica("b", Some("a"), true, true),
            Some(&alone),
            false,
            true,
            Admission::Follow,
        ),
        // A copy of the founder's directory from before `b` joined.
        (
            &replica("a", Some("a"), true, false),
            Some(&pair),
            false,
            true,
            Admission::Follow,
        ),
    ] {
        assert_eq!(
            local.admission(
                group,
                StartPolicy {
                    joins,
                    has_database
                }
            ),
            expected,
            "{local:?}"
        );
    }
    assert!(pair.clone().without("a").is_err() && pair.clone().without("c").is_err());
    assert_eq!(pair.without("b").unwrap(), alone);
}

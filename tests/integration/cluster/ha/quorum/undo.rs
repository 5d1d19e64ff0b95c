//! The records by which a leader passes the refusal of an undone transaction to its successor.

use super::Leader;
use aikv_config::ClusterVersion;
use aikv_db::propagation::SinkKind;

#[test]
fn undo_records_its_shape_only_from_cluster_version_7() {
    for (release, records) in [(ClusterVersion::V6, 1), (ClusterVersion::V7, 2)] {
        let mut leader = Leader::of_release("ha", release);
        let client = leader.send("MULTI\r\nINCR a\r\nTOPK.RESERVE top 200000000");
        let start = leader.server.repl_stream.end_offset();
        let sink = leader.server.repl_stream.add_sink(SinkKind::Replica, start).unwrap();
        leader.server.send(client, "EXEC");
        let chunk = leader.server.repl_stream.read_chunk(sink, usize::MAX).unwrap();
        let stream = String::from_utf8_lossy(&chunk.bytes);
        assert_eq!(stream.matches("aikv-undone").count(), records, "{stream}");
    }
}

//! Finds the process that holds a host port, for error messages.

use std::path::Path;

use crate::request::{HostPortMapping, Protocol};

/// The holder, such as "nginx (process 4711)". Reads much of `/proc`, so use it only for errors.
pub(crate) fn name(port: HostPortMapping) -> String {
    let unknown = "another process";
    let tables = match port.protocol {
        Protocol::Tcp => ["tcp", "tcp6"],
        Protocol::Udp => ["udp", "udp6"],
    };
    let tables = tables.map(|table| format!("/proc/thread-self/net/{table}"));
    let tables = tables
        .iter()
        .filter_map(|table| std::fs::read_to_string(table).ok());
    let sockets: Vec<u64> = tables.flat_map(|table| sockets(&table, port)).collect();
    program(&sockets).unwrap_or_else(|| unknown.to_owned())
}

/// The sockets that a table of `/proc/net` shows at that port, by inode.
fn sockets(table: &str, port: HostPortMapping) -> Vec<u64> {
    const LISTENS: &str = "0A";
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (_, at) = fields.get(1)?.rsplit_once(':')?;
        let is_there = u16::from_str_radix(at, 16) == Ok(port.host_port);
        let is_free = port.protocol == Protocol::Tcp && *fields.get(3)? != LISTENS;
        let inode = fields.get(9)?.parse().ok()?;
        (is_there && !is_free).then_some(inode)
    };
    table.lines().skip(1).filter_map(socket).collect()
}

fn program(sockets: &[u64]) -> Option<String> {
    let sockets: Vec<String> = sockets
        .iter()
        .map(|inode| format!("socket:[{inode}]"))
        .collect();
    let holds = |process: &Path| {
        let mut open = std::fs::read_dir(process.join("fd")).ok()?.flatten();
        open.find(|fd| {
            let target = std::fs::read_link(fd.path()).unwrap_or_default();
            sockets
                .iter()
                .any(|socket| target.as_os_str() == socket.as_str())
        })
    };
    let processes = std::fs::read_dir("/proc").ok()?.flatten();
    let mut processes = processes.filter_map(|entry| {
        let id: u32 = entry.file_name().to_str()?.parse().ok()?;
        Some((id, entry.path()))
    });
    let (id, directory) = processes.find(|(_, directory)| holds(directory).is_some())?;
    let name = std::fs::read_to_string(directory.join("comm")).ok()?;
    Some(format!("{} (process {id})", name.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_sockets_is_read() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 41 1
   1: 0100007F:1F90 0100007F:D431 01 00000000:00000000 00:00000000 00000000     0        0 42 1
   2: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 43 1";
        let port = HostPortMapping {
            host_port: 8080,
            container_port: 80,
            protocol: Protocol::Tcp,
            host_ip: None,
        };
        assert_eq!(sockets(table, port), [41]);
        assert_eq!(sockets("nonsense\n: :\n", port), [0; 0]);
    }
}

//! Docker's behaviour that the comparison in `cli/tests/docker/` cannot show: with several host
//! users, and with a private registry.

use std::process::Command;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_named_volume_is_filled_once_and_belongs_to_one_host_user() {
    needs_root();
    let (image, mut c) = (image().await, cluster(TestIsolation::Isolated).await);
    let line = "ls /etc; stat -c '%u %a' /etc/shadow; echo more > /etc/more";
    let task = |id, user| {
        in_image(
            &image,
            &[("volume", "conf:/etc")],
            of(user, shell(id, line)),
        )
    };
    let filled = "group\npasswd\nshadow\n0 600\n";
    assert_eq!(output(&mut c, task("first", A)).await, filled);
    let kept = "group\nmore\npasswd\nshadow\n0 600\n";
    assert_eq!(output(&mut c, task("second", A)).await, kept);
    assert_eq!(output(&mut c, task("other", B)).await, filled);
    let directory = c.work_dir().join(format!("named-volumes/{}/conf", uid(A)));
    assert_eq!(owner(&directory.join("shadow")), uid(A));
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_new_volume_belongs_to_the_images_user_under_any_host_user() {
    needs_root();
    let image = image().await;
    let line = "for v in $MESOS_SANDBOX/data /named; do touch $v/x && stat -c %u $v; done";
    for user in ["root", A] {
        let mut c = cluster(TestIsolation::Isolated).await;
        let volume = volume(&c.master, "cpus:64; mem:16384").await;
        let options = [("user", "db"), ("volume", "named:/named")];
        let task = |id| {
            with(
                &volume,
                in_image(&image, &options, of(user, shell(id, line))),
            )
        };
        assert_eq!(output(&mut c, task("new")).await, "999\n999\n", "{user}");
        fs::remove_dir_all(c.work_dir().join("named-volumes")).unwrap();
        assert_eq!(output(&mut c, task("again")).await, "999\n999\n", "{user}");
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_missing_host_path_is_created_as_the_host_user() {
    needs_root();
    let (image, mut c) = (image().await, cluster(TestIsolation::Isolated).await);
    let top = c.directory.path().to_owned();
    fs::create_dir(top.join("mine")).unwrap();
    chown(top.join("mine"), Some(uid(A)), None).unwrap();
    let task = |id, path: &str| {
        let volume = format!("{}:/data", top.join(path).display());
        in_image(
            &image,
            &[("volume", &volume)],
            of(A, shell(id, "touch /data/x")),
        )
    };
    output(&mut c, task("own", "mine/new/deep")).await;
    assert_eq!(owner(&top.join("mine/new/deep/x")), uid(A));
    let denied = end(&mut c.master, task("denied", "new")).await;
    assert!(denied.message().contains("no permission"), "{denied:?}");
    assert!(!top.join("new").exists());
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn setuid_works_in_a_user_namespace_only_if_the_agent_allows_it() {
    needs_root();
    let image = image().await;
    let line = format!("chmod u+s /bin/id; {AS_DB} id -u");
    for (allowed, euid) in [(false, "999\n"), (true, "0\n")] {
        let mut c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
            config.isolators.allow_privilege_escalation = allowed;
        })
        .await;
        let task = in_image(&image, &[], of(A, shell("image", &line)));
        assert_eq!(output(&mut c, task).await, euid);
        let plain = shell(
            "plain",
            "grep -E '^(NoNewPrivs|Seccomp):' /proc/self/status",
        );
        assert_eq!(output(&mut c, plain).await, "NoNewPrivs:\t1\nSeccomp:\t2\n");
        c.agent.stop().await;
    }
}

/// Puts basic authentication for `user:secret` in front of an image's registry.
async fn private(image: &str) -> String {
    let (registry, repository) = image.split_once('/').unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("{}/{repository}", listener.local_addr().unwrap());
    let registry = registry.to_owned();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(client.read_u8().await.unwrap());
            }
            let head = String::from_utf8(head).unwrap();
            if !head.contains("Basic dXNlcjpzZWNyZXQ=") {
                let denied = "HTTP/1.1 401 Unauthorized\r\nwww-authenticate: Basic realm=\"r\"\r\n\
                              content-length: 0\r\nconnection: close\r\n\r\n";
                client.write_all(denied.as_bytes()).await.unwrap();
                continue;
            }
            let mut server = TcpStream::connect(&registry).await.unwrap();
            let head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
            server.write_all(head.as_bytes()).await.unwrap();
            tokio::io::copy(&mut server, &mut client).await.unwrap();
        }
    });
    name
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn registry_credentials_come_from_a_fetched_archive() {
    needs_root();
    let (image, mut c) = (
        private(&image().await).await,
        cluster(TestIsolation::Isolated).await,
    );
    let top = c.directory.path().to_owned();
    let archive = |name: &str, config: &str| {
        fs::create_dir_all(top.join(".docker")).unwrap();
        fs::write(top.join(".docker/config.json"), config).unwrap();
        let mut tar = Command::new("tar");
        let packed = tar
            .args(["czf", name, ".docker"])
            .current_dir(&top)
            .status();
        assert!(packed.unwrap().success());
        top.join(name)
    };
    let registry = image.split('/').next().unwrap();
    let login = format!(r#"{{"auths": {{"{registry}": {{"auth": "dXNlcjpzZWNyZXQ="}}}}}}"#);
    let line = "touch $MESOS_SANDBOX/.docker/mine && id -u";
    let task = |id| in_image(&image, &[("user", "db")], shell(id, line));
    let with_login = fetching(&archive("docker.tar.gz", &login), task("login"));
    assert_eq!(output(&mut c, with_login).await, "999\n");
    // The cache does not serve a private image to a task without credentials.
    let without = end(&mut c.master, task("without")).await;
    assert_eq!(without.state(), TaskState::TaskFailed, "{without:?}");
    let broken = fetching(&archive("broken.tar.gz", "{"), task("broken"));
    let broken = end(&mut c.master, broken).await;
    assert!(
        broken.message().contains(".docker/config.json"),
        "{broken:?}"
    );
    c.agent.stop().await;
}

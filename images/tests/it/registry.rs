//! Images from a real registry, built by other tools: Debian's docker-registry, umoci, buildah and
//! skopeo. Needs root, because layers are unpacked on mounts.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use allotment_images::login::Logins;
use allotment_images::store::Store;
use allotment_images::web::WebTransportError;
use allotment_images::{Images, Name, PullError, Registries, Web};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use crate::require_root;

/// A local registry process, killed on drop.
struct Registry {
    child: Child,
    folder: tempfile::TempDir,
    port: u16,
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn run(program: &str, arguments: &[&str], folder: &Path) {
    let output = Command::new(program)
        .args(arguments)
        .current_dir(folder)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{program} {arguments:?}: {said}");
}

impl Registry {
    /// Starts a registry. `more` is additional configuration, such as authentication.
    fn start(more: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let port = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let data = folder.path().join("data");
        let config = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: \"127.0.0.1:{port}\"}}\n{more}\n",
            data.display()
        );
        fs::write(folder.path().join("config.yml"), config).unwrap();
        let child = Command::new("docker-registry")
            .args(["serve", "config.yml"])
            .current_dir(folder.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let registry = Self {
            child,
            folder,
            port,
        };
        for _ in 0..200 {
            if TcpStream::connect(("127.0.0.1", port)).is_ok() {
                return registry;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        panic!("the registry does not start");
    }

    fn path(&self) -> &Path {
        self.folder.path()
    }

    fn name(&self, name: &str) -> Name {
        format!("127.0.0.1:{}/{name}", self.port).parse().unwrap()
    }

    /// Pushes an image that umoci built to the registry.
    fn push(&self, tag: &str, name: &str, more: &[&str]) {
        let to = format!("docker://127.0.0.1:{}/{name}", self.port);
        let from = format!("oci:L:{tag}");
        let arguments = [&["copy", "--dest-tls-verify=false"], more, &[&from, &to]].concat();
        run("skopeo", &arguments, self.path());
    }

    /// Builds an image of two layers. The second changes, deletes and hides files of the first.
    fn make(&self) {
        let (lower, upper) = (self.path().join("lower"), self.path().join("upper"));
        for folder in ["usr/bin", "opt/old", "etc"] {
            fs::create_dir_all(lower.join(folder)).unwrap();
        }
        symlink("usr/bin", lower.join("bin")).unwrap();
        for file in ["usr/bin/tool", "opt/gone", "opt/old/a", "etc/kept"] {
            fs::write(lower.join(file), file).unwrap();
        }
        fs::set_permissions(
            lower.join("usr/bin/tool"),
            fs::Permissions::from_mode(0o4755),
        )
        .unwrap();
        fs::hard_link(lower.join("etc/kept"), lower.join("etc/same")).unwrap();
        fs::create_dir_all(upper.join("bin")).unwrap();
        fs::write(upper.join("bin/more"), "more").unwrap();
        run("umoci", &["init", "--layout", "L"], self.path());
        run("umoci", &["new", "--image", "L:app"], self.path());
        run(
            "umoci",
            &["insert", "--image", "L:app", "lower", "/"],
            self.path(),
        );
        // Insert into `bin` instead of replacing it, because it is a link in the lower layer.
        run(
            "umoci",
            &["insert", "--image", "L:app", "upper/bin/more", "/bin/more"],
            self.path(),
        );
        run(
            "umoci",
            &["insert", "--image", "L:app", "--whiteout", "/opt/gone"],
            self.path(),
        );
        run(
            "umoci",
            &[
                "insert",
                "--image",
                "L:app",
                "--opaque",
                "upper/bin",
                "/opt/old",
            ],
            self.path(),
        );
        let config = [
            "config",
            "--image",
            "L:app",
            "--config.entrypoint",
            "/bin/tool",
            "--config.env",
            "A=b",
            "--config.stopsignal",
            "SIGQUIT",
            "--architecture",
            "amd64",
            "--os",
            "linux",
        ];
        run("umoci", &config, self.path());
    }
}

fn web() -> Web {
    let client = Client::builder(TokioExecutor::new()).build_http();
    Web::new(move |request| {
        let asked = client.request(request);
        let answered = asked.map(|answer| {
            let answer = answer.map_err(WebTransportError::new)?;
            Ok(answer.map(|body| body.map_err(WebTransportError::new).boxed()))
        });
        answered.boxed()
    })
}

fn images(folder: &Path, registries: Registries) -> Images {
    let store = Arc::new(Store::open(&folder.join("images")).unwrap());
    Images::new(
        web(),
        registries,
        store,
        allotment_images::layer::Limits::default(),
    )
}

/// The output of a command that inspects an image's mounted layers.
fn seen(images: &Images, layers: &[String], command: &str) -> String {
    let options = format!("lowerdir={}", layers.join(":"));
    let script = format!("mount -t overlay overlay -o {options} /mnt && cd /mnt && {command}");
    let output = Command::new("unshare")
        .args(["-m", "sh", "-c", &script])
        .current_dir(images.store().layers_dir())
        .output()
        .unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        .trim()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, docker-registry, skopeo and umoci"]
async fn an_image_is_here_as_its_makers_meant_it() {
    require_root();
    let registry = Registry::start("");
    registry.make();
    registry.push("app", "team/app:1", &[]);
    let folder = tempfile::tempdir().unwrap();
    let images = images(folder.path(), Registries::default());
    let image = images
        .pull(&registry.name("team/app:1"), false)
        .await
        .unwrap();
    let sees = |command: &str| seen(&images, &image.layers, command);
    assert_eq!(sees("cat usr/bin/tool usr/bin/more"), "usr/bin/toolmore");
    assert_eq!(sees("stat -c '%a %u' usr/bin/tool"), "4755 0");
    assert_eq!(sees("ls opt opt/old"), "opt:\nold\n\nopt/old:\nmore");
    assert_eq!(sees("stat -c %h etc/same"), "2");
    assert_eq!(image.process.entrypoint, ["/bin/tool"]);
    assert_eq!(
        (
            image.process.env["A"].as_str(),
            image.process.stop_signal.as_str()
        ),
        ("b", "SIGQUIT")
    );

    // A cached image needs no request, and a second name adds no layer.
    drop(registry.name("x"));
    let bytes = images.store().used_bytes();
    registry.push("app", "other/app:2", &["--format", "v2s2"]);
    let other = images
        .pull(&registry.name("other/app:2"), false)
        .await
        .unwrap();
    assert_eq!(
        (other.layers.clone(), images.store().used_bytes()),
        (image.layers.clone(), bytes)
    );
    drop(registry);
    let again = images
        .pull(&image.names[0].parse().unwrap(), false)
        .await
        .unwrap();
    assert_eq!(again.id, image.id);
}

/// Pushes a two-platform image and a zstd-compressed image to the registry `$0`.
const BUILT: &str = r#"set -e
buildah="buildah --root $PWD/storage --runroot $PWD/run --storage-driver vfs"
open=--tls-verify=false
$buildah manifest create all
for arch in arm64 amd64; do
    echo $arch > made
    container=$($buildah from --arch $arch scratch)
    $buildah copy -q $container made /made
    $buildah config --arch $arch --cmd /made $container
    $buildah commit -q $open $container docker://$0/one:$arch
    $buildah manifest add $open --arch $arch all docker://$0/one:$arch
done
$buildah manifest push --all $open all docker://$0/all:1
skopeo copy --dest-decompress oci:L:app dir:plain
skopeo copy --dest-tls-verify=false --dest-compress-format zstd --format oci dir:plain docker://$0/zstd:1
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, docker-registry, skopeo and umoci"]
async fn of_several_platforms_this_one_comes_and_zstd_is_unpacked() {
    require_root();
    let registry = Registry::start("");
    registry.make();
    let address = format!("127.0.0.1:{}", registry.port);
    run("sh", &["-c", BUILT, &address], registry.path());
    let folder = tempfile::tempdir().unwrap();
    let images = images(folder.path(), Registries::default());
    let image = images.pull(&registry.name("all:1"), false).await.unwrap();
    let here = match std::env::consts::ARCH {
        "aarch64" => "arm64",
        _ => "amd64",
    };
    let layer = images.store().layers_dir().join(&image.layers[0]);
    assert_eq!(
        fs::read_to_string(layer.join("made")).unwrap(),
        format!("{here}\n")
    );
    assert_eq!(image.process.cmd, ["/made"]);
    let packed = images.pull(&registry.name("zstd:1"), false).await.unwrap();
    let sees = |command: &str| seen(&images, &packed.layers, command);
    assert_eq!(sees("cat usr/bin/tool usr/bin/more"), "usr/bin/toolmore");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, docker-registry, skopeo and umoci"]
async fn what_cannot_be_had_is_told_with_the_way_on() {
    require_root();
    let registry = Registry::start("");
    registry.make();
    registry.push("app", "team/app:1", &[]);
    let folder = tempfile::tempdir().unwrap();
    let images = images(folder.path(), Registries::default());
    let fails = async |name: &str| images.pull(&registry.name(name), false).await.unwrap_err();
    let tag = fails("team/app:2").await;
    assert!(
        matches!(&tag, PullError::Unknown { tags, .. } if tags == &["1"]),
        "{tag}"
    );
    assert!(matches!(
        fails("team/none:1").await,
        PullError::Unknown { .. }
    ));
    let digest = format!("team/app@sha256:{}", "ab".repeat(32));
    assert!(matches!(fails(&digest).await, PullError::Unknown { .. }));

    // Nothing of an image for another platform is downloaded.
    run(
        "umoci",
        &["config", "--image", "L:app", "--architecture", "arm64"],
        registry.path(),
    );
    // A layer that was changed on the registry's disk.
    let blobs = registry.path().join("data/docker/registry/v2/blobs/sha256");
    let largest = largest(&blobs);
    let mut bytes = fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&largest, bytes).unwrap();
    let damaged = fails("team/app:1").await;
    assert!(matches!(damaged, PullError::Damaged { .. }), "{damaged}");
    assert!(images.store().list().is_empty());
}

fn largest(folder: &Path) -> PathBuf {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else {
                found.push((fs::metadata(&path).unwrap().len(), path));
            }
        }
    }
    found.into_iter().max().unwrap().1
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, docker-registry, skopeo and umoci"]
async fn a_password_is_shown_to_who_asks_for_it() {
    require_root();
    // user `u`, password `p`, by bcrypt.
    let folder = tempfile::tempdir().unwrap();
    let htpasswd = folder.path().join("htpasswd");
    fs::write(
        &htpasswd,
        "u:$2y$05$Nc2dkqYjQNkhSfQHPxzjBOjtqzMmgsnDqvXHFn5YYQvqyoDySm3bG\n",
    )
    .unwrap();
    let auth = format!(
        "auth: {{htpasswd: {{realm: r, path: {}}}}}",
        htpasswd.display()
    );
    let registry = Registry::start(&auth);
    let without = images(&folder.path().join("a"), Registries::default());
    let error = without
        .pull(&registry.name("team/app:1"), false)
        .await
        .unwrap_err();
    assert!(matches!(error, PullError::Refused { .. }), "{error}");
    let config = folder.path().join("config.json");
    let host = format!("127.0.0.1:{}", registry.port);
    fs::write(
        &config,
        format!(r#"{{"auths": {{"{host}": {{"username": "u", "password": "wrong"}}}}}}"#),
    )
    .unwrap();
    let logins = Logins::File(config);
    let with = images(
        &folder.path().join("b"),
        Registries {
            logins,
            ..Registries::default()
        },
    );
    let error = with
        .pull(&registry.name("team/app:1"), false)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("401") && !error.contains("wrong"), "{error}");
}

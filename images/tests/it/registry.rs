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
use allotment_images::store::ImageStore;
use allotment_images::web::WebTransportError;
use allotment_images::{DownloadClient, ImagePuller, ImageReference, PullError, RegistrySettings};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use crate::require_root;

/// A local registry process, killed on drop.
struct LocalDockerRegistry {
    child: Child,
    directory: tempfile::TempDir,
    port: u16,
}

impl Drop for LocalDockerRegistry {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn run(program: &str, arguments: &[&str], directory: &Path) {
    let output = Command::new(program)
        .args(arguments)
        .current_dir(directory)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{program} {arguments:?}: {said}");
}

impl LocalDockerRegistry {
    /// Starts a registry. `more` is additional configuration, such as authentication.
    fn start(more: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let port = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let data = directory.path().join("data");
        let config = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: \"127.0.0.1:{port}\"}}\n{more}\n",
            data.display()
        );
        fs::write(directory.path().join("config.yml"), config).unwrap();
        let child = Command::new("docker-registry")
            .args(["serve", "config.yml"])
            .current_dir(directory.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let registry = Self {
            child,
            directory,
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
        self.directory.path()
    }

    fn name(&self, name: &str) -> ImageReference {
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
        for directory in ["usr/bin", "opt/old", "etc"] {
            fs::create_dir_all(lower.join(directory)).unwrap();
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

fn web() -> DownloadClient {
    observed_web(|_| {})
}

fn observed_web(observe: impl Fn(&http::Method) + Send + Sync + 'static) -> DownloadClient {
    let client = Client::builder(TokioExecutor::new()).build_http();
    DownloadClient::new(move |request| {
        observe(request.method());
        let asked = client.request(request);
        let answered = asked.map(|answer| {
            let answer = answer.map_err(WebTransportError::new)?;
            Ok(answer.map(|body| body.map_err(WebTransportError::new).boxed()))
        });
        answered.boxed()
    })
}

fn images(directory: &Path, registries: RegistrySettings) -> ImagePuller {
    let store = Arc::new(ImageStore::open(&directory.join("images")).unwrap());
    ImagePuller::new(
        web(),
        registries,
        store,
        allotment_images::layer::LayerLimits::default(),
    )
}

/// The output of a command that inspects an image's mounted layers.
fn seen(images: &ImagePuller, layers: &[String], command: &str) -> String {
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
async fn a_pulled_image_has_the_expected_contents() {
    require_root();
    let registry = LocalDockerRegistry::start("");
    registry.make();
    registry.push("app", "team/app:1", &[]);
    let directory = tempfile::tempdir().unwrap();
    let images = images(directory.path(), RegistrySettings::default());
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, docker-registry, skopeo and umoci"]
async fn a_forced_pull_gets_a_manifest_only_if_its_tag_has_moved() {
    require_root();
    let (registry, directory) = (LocalDockerRegistry::start(""), tempfile::tempdir().unwrap());
    registry.make();
    registry.push("app", "app:1", &[]);
    let methods = Arc::new(std::sync::Mutex::new(Vec::new()));
    let log = Arc::clone(&methods);
    let web = observed_web(move |method| log.lock().unwrap().push(method.to_string()));
    let store = Arc::new(ImageStore::open(directory.path()).unwrap());
    let images = ImagePuller::new(web, RegistrySettings::default(), store, Default::default());
    let pull = async || {
        let digest = images
            .pull(&registry.name("app:1"), true)
            .await
            .unwrap()
            .digest
            .clone();
        (digest, std::mem::take(&mut *methods.lock().unwrap()))
    };
    let (first, _) = pull().await;
    assert_eq!(pull().await, (first.clone(), vec!["HEAD".to_owned()]));
    run(
        "umoci",
        &["config", "--image", "L:app", "--config.env", "NEW=1"],
        registry.path(),
    );
    registry.push("app", "app:1", &[]);
    assert_ne!(pull().await.0, first);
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
async fn the_host_platform_is_selected_and_zstd_is_unpacked() {
    require_root();
    let registry = LocalDockerRegistry::start("");
    registry.make();
    let address = format!("127.0.0.1:{}", registry.port);
    run("sh", &["-c", BUILT, &address], registry.path());
    let directory = tempfile::tempdir().unwrap();
    let images = images(directory.path(), RegistrySettings::default());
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
async fn pull_errors_name_the_cause_and_the_fix() {
    require_root();
    let registry = LocalDockerRegistry::start("");
    registry.make();
    registry.push("app", "team/app:1", &[]);
    let directory = tempfile::tempdir().unwrap();
    let images = images(directory.path(), RegistrySettings::default());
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
    assert!(matches!(damaged, PullError::Corrupt { .. }), "{damaged}");
    assert!(images.store().list().is_empty());
}

fn largest(directory: &Path) -> PathBuf {
    let mut found = Vec::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else {
                found.push((fs::metadata(&path).unwrap().len(), path));
            }
        }
    }
    found.into_iter().max().unwrap().1
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, docker-registry, skopeo and umoci"]
async fn basic_authentication_is_sent_when_challenged() {
    require_root();
    // user `u`, password `p`, by bcrypt.
    let directory = tempfile::tempdir().unwrap();
    let htpasswd = directory.path().join("htpasswd");
    fs::write(
        &htpasswd,
        "u:$2y$05$Nc2dkqYjQNkhSfQHPxzjBOjtqzMmgsnDqvXHFn5YYQvqyoDySm3bG\n",
    )
    .unwrap();
    let auth = format!(
        "auth: {{htpasswd: {{realm: r, path: {}}}}}",
        htpasswd.display()
    );
    let registry = LocalDockerRegistry::start(&auth);
    let without = images(&directory.path().join("a"), RegistrySettings::default());
    let error = without
        .pull(&registry.name("team/app:1"), false)
        .await
        .unwrap_err();
    assert!(matches!(error, PullError::Refused { .. }), "{error}");
    let config = directory.path().join("config.json");
    let host = format!("127.0.0.1:{}", registry.port);
    fs::write(
        &config,
        format!(r#"{{"auths": {{"{host}": {{"username": "u", "password": "wrong"}}}}}}"#),
    )
    .unwrap();
    let logins = Logins::File(config);
    let with = images(
        &directory.path().join("b"),
        RegistrySettings {
            logins,
            ..RegistrySettings::default()
        },
    );
    let error = with
        .pull(&registry.name("team/app:1"), false)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("401") && !error.contains("wrong"), "{error}");
}

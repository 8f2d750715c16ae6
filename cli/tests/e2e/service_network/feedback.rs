//! What the commands say about a Compose project that needs files, crashes or is refused.

use super::start_cluster;

const MEMBER: &str = "env ALLOT_CREDENTIALS=shop.pem allot";

/// The image exposes port 8080, and nothing here says so.
const FILE: &str = r#"
name: shop
services:
  web:
    image: nginx:alternate
    scale: 2
    hostname: "web{{.Task.Slot}}"
    command: [sh, -c, "echo out; echo err >&2; ${START:-exec nginx -g 'daemon off;'}"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf", "./site:/site:ro"]
    labels:
      traefik.http.routers.web.rule: Host(`shop.example`)
      ALLOT_AUTO_ROLLBACK: "${ROLLBACK:-false}"
      ALLOT_WAIT_FOR_PORT: "true"
"#;
const CONFIG: &str = "user root; pid /tmp/pid; events {} http { access_log off; server { listen 8080; root /site; } }";

#[test]
#[ignore = "needs root, docker-registry, skopeo and nginx"]
fn a_project_gets_its_files_and_its_failures_are_explained() -> anyhow::Result<()> {
    let cluster = start_cluster(&["nginx:alternate"]);
    let (outside, import) = (&cluster.outside, format!("{MEMBER} app import shop.yml"));
    std::fs::write(cluster.path("shop.yml"), FILE)?;
    outside.ok(&format!(
        "allot login $(allot team add shop daemon | cut -d ' ' -f 2) --credentials shop.pem
         mkdir -p site/a; echo hello > site/a/index.html; echo '{CONFIG}' > nginx.conf"
    ))?;
    outside.says(
        &format!("{import} --dry-run"),
        "no agent serves the ingress group",
    )?;
    outside.ok("allot ingress enable --node two")?;
    outside.says(&format!("{import} --wait"), "is sent as a read-only config")?;
    outside.awaits("curl -sS -H Host:shop.example two/a/", "hello")?;
    let task = super::task_ids(&cluster, "shop_web", 2).remove(0);
    outside.awaits(
        &format!("{MEMBER} task exec {task} -- wget -qO- web2:8080/a/"),
        "hello",
    )?;

    outside.ok(&format!("{MEMBER} app logs shop/web > out 2> err; grep '1| out' out; grep '1| err' err; ! grep err out"))?;

    let other = "services: {db: {image: 'nginx:alternate', volumes: ['/srv/pg:/data'], labels: {ALLOT_INGRESS_HOSTS: shop.example}}}";
    std::fs::write(cluster.path("other.yml"), other)?;
    for prediction in [
        "no agent allows the host path /srv/pg",
        "shop.example would not be published",
    ] {
        outside.says(
            "allot app import other.yml --name other --dry-run",
            prediction,
        )?;
    }
    outside.fails(
        "allot app import other.yml --name other --wait",
        "--host-path-volumes",
    )?;
    outside.fails(
        &format!("COMPOSE_PROJECT_NAME=other {MEMBER} app import other.yml"),
        "--name shop/other",
    )?;
    outside.fails(
        &format!("{MEMBER} app import other.yml --name other"),
        "/other",
    )?;

    let broken = "START='sleep 1; echo no licence >&2; exit 7'";
    outside.fails(
        &format!("{broken} ROLLBACK=true {import} --wait"),
        "was rolled back",
    )?;
    outside.fails(
        &format!("{MEMBER} app rollback shop/web --force"),
        "already rolled back",
    )?;
    let failed = outside.run(&format!("{broken} {import} --wait --force"))?;
    for part in [
        "exited with code 7\n  | ",
        "  | no licence",
        "cannot succeed",
    ] {
        assert!(
            failed.code == 1 && failed.stderr.contains(part),
            "{failed:#?}"
        );
    }
    outside.says("curl -sS -H Host:shop.example two/a/", "hello")
}

//! An Ingress with TLS, in front of the Services of `shop.yaml`.

use super::site::{KubernetesTestCluster, UserShell};

pub(super) fn with_tls(site: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    let admin = site.admin();
    super::workloads::start_shop(member)?;
    member.ok("cd $SCRATCH
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop -addext subjectAltName=DNS:shop.example -out crt -keyout key
        kubectl create secret tls shop --cert crt --key key
        kubectl create ingress shop --rule 'shop.example/*=api:80,tls=shop' --rule shop.example/settings/greeting=web:80
        kubectl create ingress locked --rule 'shop.example/admin*=api:80' \
            --annotation nginx.ingress.kubernetes.io/auth-type=basic")?;
    admin.ok("allot ingress enable --node two")?;
    member.awaits(
        "kubectl get ingress shop -o jsonpath='{.status..ip}'",
        "10.78.0.2",
    )?;
    let get = "curl -sS --cacert $SCRATCH/crt --connect-to ::two: https://shop.example";
    member.until(&format!("{get}/cart | grep '^nginx:1.27 api-'"))?;
    member.prints(&format!("{get}/settings/greeting"), "hello")?;
    member.until(&format!("{get}/admin/users | grep '^404 '"))?;
    member.until("kubectl describe ingress locked | grep 'Unsupported.*auth-type'")?;
    member.ok("kubectl delete ingress shop locked")?;
    member
        .until("curl -sS -H Host:shop.example two | grep '^404 '")
        .map(drop)
}

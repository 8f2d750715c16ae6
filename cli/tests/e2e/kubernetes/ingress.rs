//! An Ingress with TLS, in front of the Services of `shop.yaml`.

use super::site::KubernetesTestCluster;

pub(super) fn with_tls(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let (admin, member) = (site.admin(), site.member());
    member.ok("cd
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop -addext subjectAltName=DNS:shop.example -out crt -keyout key
        kubectl create secret tls shop --cert crt --key key
        kubectl create ingress shop --rule 'shop.example/*=api:80,tls=shop' --rule shop.example/settings/greeting=web:80
        kubectl create ingress locked --rule 'shop.example/admin*=api:80' \
            --annotation nginx.ingress.kubernetes.io/auth-type=basic")?;
    admin.ok("allot ingress enable --agent two")?;
    member.awaits(
        "kubectl get ingress shop -o jsonpath='{.status..ip}'",
        "10.78.0.2",
    )?;
    let get = "curl -sS --cacert ~/crt --connect-to ::two: https://shop.example";
    member.until(&format!("{get}/cart | grep '^nginx:1.27 api-'"))?;
    member.prints(&format!("{get}/settings/greeting"), "goodbye")?;
    member.until(&format!("{get}/admin/users | grep '^404 '"))?;
    member.until("kubectl describe ingress locked | grep 'Unsupported.*auth-type'")?;
    member.ok("kubectl delete ingress shop locked")?;
    member
        .until("curl -sS -H Host:shop.example two | grep '^404 '")
        .map(drop)
}

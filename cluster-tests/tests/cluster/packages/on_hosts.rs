//! Tests the real packages on simulated hosts that run an installed Debian with the real systemd.
//! `cargo xtask dist --test` runs these tests.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_tests::hosts::Hosts;
use cluster_tests::pages::{self, matches_output};
use cluster_tests::wait::until;

use super::read_install_page;
use crate::first_cluster::{THE_MOVE, TO_THREE_HOSTS, follow_steps};

const JOURNALS: &str = r#"for host in /run/hosts/*; do
    ssh -n "${host##*/}" "journalctl --quiet --lines 25 --unit quiltd --unit quiltd-agent" | cut -c -400 || :; done"#;

/// Runs a test on `count` simulated hosts. The administrator's host, on which scripts run, has the packages in
/// `target/dist`.
async fn run_on_hosts(count: u8, test: impl AsyncFnOnce(&Hosts) -> Result<()>) -> Result<()> {
    let packages = std::env::var_os("QUILTD_DIST").context("QUILTD_DIST is not set: run cargo xtask dist --test")?;
    let hosts = Hosts::start_with_systemd(count).await?;

    hosts.run("mkdir target").await?;
    let copy = format!("/proc/{}/root/root/target/dist", hosts.pid());
    ensure!(Command::new("cp").arg("-rH").arg(packages).arg(copy).status()?.success());

    match test(&hosts).await {
        Ok(()) => Ok(()),
        Err(error) => Err(error.context(hosts.run(JOURNALS).await? + &hosts.logs(5).await)),
    }
}

async fn expect_on(hosts: &Hosts, n: u8, script: &str, expected: &str) -> Result<()> {
    let printed = hosts.run_on(n, &format!("exec 2>&1\n{script}")).await?;
    ensure!(matches_output(expected, &printed), "{script}\n── printed:\n{printed}── instead of:\n{expected}");
    Ok(())
}

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn lintian_and_skopeo_accept_the_packages() -> Result<()> {
    let script = "lintian --allow-root --fail-on error,warning target/dist/*.deb
        for format in oci docker; do skopeo copy $format-archive:$(echo target/dist/*.oci.tar) dir:$format; done";
    run_on_hosts(0, async |hosts| hosts.run(script).await.map(drop)).await
}

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn the_chaos_tests_run_against_the_installed_program() -> Result<()> {
    let script = r#"sh target/dist/install.sh; tar -xzf target/dist/cluster-tests-*.tar.gz
        chroot cluster-tests /chaos --list
        cluster-tests/chaos --binary /usr/local/bin/quiltd --scenario kill-leader,disk-full --rate 80 > verdict
        grep '^NOT RUN  disk-full: cannot inject' verdict
        grep '1 passed, 0 failed, 0 void, 1 not run' verdict"#;
    run_on_hosts(0, async |hosts| hosts.run(script).await.map(drop)).await
}

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn the_program_needs_no_library_and_resolves_names() -> Result<()> {
    let script = r#"mkdir empty; tar -xf target/dist/quiltd-*.tar.gz -C empty --strip-components 2 --wildcards '*/bin/quiltd'
        chroot empty /quiltd version

        printf '. {\n hosts {\n 10.0.0.254 api.test\n }\n}\n' > Corefile
        coredns > /var/log/coredns.log 2>&1 &
        empty/quiltd init --initial-cluster 1=10.0.0.254:7443 --name api.test --out empty/cp
        empty/quiltd server --data-dir empty/cp/replica-1 > /var/log/quiltd.log 2>&1 &
        mkdir empty/etc; echo nameserver 10.0.0.254 | tee /etc/resolv.conf > empty/etc/resolv.conf
        status='./quiltd status --wait --address api.test --ca cp/ca.crt --token-file cp/admin.key'
        chroot empty $status

        # Outside the chroot, nsswitch.conf names the NSS module myhostname. The static quiltd must resolve names
        # without loading that module, which belongs to another glibc and could crash the program.
        grep '^hosts:.*myhostname.*dns' /etc/nsswitch.conf
        cd empty; $status"#;
    run_on_hosts(0, async |hosts| hosts.run(script).await.map(drop)).await
}

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn the_static_program_has_the_options_of_the_allocator() -> Result<()> {
    let script = "sh target/dist/install.sh; export MALLOC_CONF=confirm_conf:true
        quiltd version |& grep thp:always
        quiltd container-keeper exit.json /bin/true true |& grep thp:never";
    run_on_hosts(0, async |hosts| hosts.run(script).await.map(drop)).await
}

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn the_first_cluster_works_under_the_real_units() -> Result<()> {
    for (count, steps) in [(3, TO_THREE_HOSTS.as_slice()), (2, THE_MOVE.as_slice())] {
        run_on_hosts(count, async |hosts| {
            hosts.run("sh target/dist/install.sh").await?;
            follow_steps(hosts, steps).await
        })
        .await?;
    }
    Ok(())
}

/// Builds `next.deb`, which is the same package with a higher version.
const NEXT_PACKAGE: &str = "dpkg-deb --raw-extract quiltd.deb next
    sed -i '/^Version:/s/$/+1/' next/DEBIAN/control; dpkg-deb -Znone --build next next.deb";

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn the_deb_is_installed_upgraded_and_purged() -> Result<()> {
    let steps = [
        ("dpkg --install quiltd.deb; id -un quiltd", "…\nnothing was started…\n…\nquiltd"),
        ("systemd-analyze verify quiltd.service quiltd-agent.service", ""),
        ("systemctl is-active $units || systemctl is-enabled $units || :", "inactive\ninactive\ndisabled\ndisabled"),
        ("sh dist/install.sh || echo $?", "error: /usr/bin/quiltd exists…\n5"),
        ("quiltd setup server > tokens; quiltd setup agent --join-file tokens; quiltd tenant create acme", "…"),
        ("systemctl show -P FragmentPath $units", "/usr/lib/systemd/…\n/usr/lib/systemd/…"),
        (NEXT_PACKAGE, "…"),
        ("dpkg --install next.deb", "…\nnothing was restarted…\n…"),
        ("show_programs", "/usr/bin/quiltd… (deleted)\n/usr/bin/quiltd… (deleted)"),
        ("quiltd operator restart --agents --yes; show_programs", "…\n/usr/bin/quiltd\n/usr/bin/quiltd"),
        ("dpkg --purge quiltd", "…\n/var/lib/quiltd is kept\n…"),
        ("systemctl is-active $units || find /usr /etc/systemd/system/*.wants -name '*quiltd*'", "inactive\ninactive"),
        ("dpkg --install quiltd.deb; quiltd setup server; quiltd status --wait", "…"),
        ("quiltd tenant list -o name", "…\nacme\n…"),
    ];
    let prelude = "units='quiltd quiltd-agent'
        show_programs() { for pid in $(systemctl show -P MainPID $units); do readlink /proc/$pid/exe; done; }";

    run_on_hosts(1, async |hosts| {
        hosts.run("scp -r target/dist root@10.0.0.1:; scp target/dist/*.deb root@10.0.0.1:quiltd.deb").await?;
        for (script, expected) in steps {
            expect_on(hosts, 1, &format!("{prelude}\n{script}"), expected).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn the_manual_works_under_the_real_units() -> Result<()> {
    run_on_hosts(5, async |hosts| {
        hosts.follow(&read_install_page()?).await?;
        check_container(hosts).await?;

        let started = Instant::now();
        hosts.follow_page(pages::THREE_HOSTS).await?;
        println!("from the packages to a Ready node: {:.1?}", started.elapsed());
        check_confinement(hosts).await?;
        check_reload(hosts).await?;
        check_restarts(hosts).await?;

        hosts.run("quiltd operator snapshot take; quiltd operator snapshot list | grep _manual").await?;
        hosts
            .run("quiltd operator snapshot save cp.quilt; quiltd operator snapshot verify cp.quilt --root-key root.key")
            .await?;

        for page in [pages::FLOATING_ADDRESS, "docs/operate/configuration.md", pages::MORE_HOSTS, pages::LOGINS] {
            hosts.follow_page(page).await?;
        }

        // Search the journal for crashes. Nothing else would show one, because systemd restarts a unit that crashes.
        for n in 1..=4 {
            expect_on(hosts, n, "journalctl --unit 'quiltd*' | sed -n '/Scheduled restart job/p'", "").await?;
        }
        hosts.follow_page(pages::REMOVAL).await
    })
    .await
}

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn the_unit_allows_other_settings_and_data_that_root_wrote() -> Result<()> {
    let settings = "echo '{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}' > /etc/audit.yaml
        sh dist/install.sh server --data-dir /srv/state --listen 0.0.0.0:443 \
            --audit-policy-file /etc/audit.yaml --audit-log-path /var/log/quiltd/audit.log
        quiltd tenant create acme; quiltd operator restart --yes
        stat -c %U /srv/state/backups /var/log/quiltd/audit.log";
    let adoption = "sh dist/install.sh; quiltd init --initial-cluster 1=10.0.0.2:7443 --out cp
        cp -a cp/replica-1 /var/lib/quiltd; cp cp/quiltd.service /etc/systemd/system; systemctl enable --now quiltd
        as_admin() { quiltd \"$@\" --address 10.0.0.2 --ca cp/ca.crt --token-file cp/admin.key; }
        as_admin status --wait; as_admin tenant create acme
        quiltd setup server; systemctl restart quiltd
        as_admin status --wait; as_admin tenant list -o name | grep acme; ps -C quiltd -o user=";

    run_on_hosts(2, async |hosts| {
        hosts.run("for n in 1 2; do scp -r target/dist root@10.0.0.$n:; done").await?;
        expect_on(hosts, 1, settings, "…\nquiltd\nquiltd").await?;
        expect_on(hosts, 2, adoption, "…\nacme\nquiltd").await
    })
    .await
}

#[tokio::test]
#[ignore = "uses the packages: cargo xtask dist --test"]
async fn systemd_restarts_a_replica_that_hangs() -> Result<()> {
    let last_keep_alive = "systemctl show -P WatchdogTimestampMonotonic quiltd";
    let shorten_timeout = r"mkdir -p /etc/systemd/system/quiltd.service.d
        printf '[Service]\nWatchdogSec=12\n' > /etc/systemd/system/quiltd.service.d/watchdog.conf
        systemctl daemon-reload; systemctl restart quiltd; quiltd status --wait";

    run_on_hosts(1, async |hosts| {
        hosts.run("scp -r target/dist root@10.0.0.1:").await?;
        hosts.run_on(1, "sh dist/install.sh server").await?;
        expect_on(hosts, 1, "systemctl show -P WatchdogUSec quiltd", "1min").await?;

        hosts.run_on(1, shorten_timeout).await?;
        let before = hosts.run_on(1, last_keep_alive).await?;
        let has_changed = format!("test $({last_keep_alive}) != {before}");
        until("systemd gets a keep-alive", || hosts.run_on(1, &has_changed)).await?;
        expect_on(hosts, 1, "systemctl show -P NRestarts quiltd", "0").await?;

        hosts.run_on(1, "systemctl kill --signal STOP quiltd").await?;
        until("systemd notices", || hosts.run_on(1, "journalctl --unit quiltd --grep 'Watchdog timeout'")).await?;
        expect_on(hosts, 1, "quiltd status --wait; systemctl show -P NRestarts quiltd", "…\n1").await
    })
    .await
}

/// Checks the replica that the page about installation has started from the container image: it serves without root,
/// and stops when asked.
async fn check_container(hosts: &Hosts) -> Result<()> {
    until("the container is ready", || hosts.run("curl --fail --insecure https://10.0.0.5:6443/readyz")).await?;
    expect_on(hosts, 5, "stat -c '%u %a' /srv/quiltd/data; ctr task kill quiltd", "65532 700").await?;
    until("the container stops", || expect_on(hosts, 5, "ctr task list", "…\nquiltd … STOPPED")).await?;
    expect_on(hosts, 5, "ctr task delete quiltd", "").await
}

/// Checks the sandboxing of the systemd units. systemd silently skips what a host does not support, so this asks the
/// kernel too.
#[expect(clippy::print_stdout, reason = "the ratings are a result of this test")]
async fn check_confinement(hosts: &Hosts) -> Result<()> {
    for (n, arguments) in [(1, "quiltd --threshold 20"), (4, "quiltd-agent")] {
        let report = hosts.run_on(n, &format!("systemd-analyze security {arguments}")).await?;
        println!("{}", report.lines().last().unwrap_or_default());
    }

    let script = "cd /proc/$(systemctl show -P MainPID quiltd)
        stat -c %U .; grep -E '^(CapBnd|NoNewPrivs|Seccomp):' status; touch root/etc/file || :";
    let expected = "quiltd\nCapBnd: 0000000000000000\nNoNewPrivs: 1\nSeccomp: 2\n… Read-only file system";
    expect_on(hosts, 1, script, expected).await
}

async fn check_reload(hosts: &Hosts) -> Result<()> {
    for (n, unit, file) in [(3, "quiltd", "config"), (4, "quiltd-agent", "agent")] {
        let reload = |text: &str| format!("echo '{text}' > /etc/quiltd/{file}.yaml; systemctl reload {unit}");
        hosts.run_on(n, &reload("log: warn,quiltd=debug")).await?;
        let search = format!("journalctl --unit {unit} --grep 'log level is now warn,quiltd=debug' --lines 1");
        until("the log level is applied", || hosts.run_on(n, &search)).await?;
        hosts.run_on(n, &reload("")).await?;
    }
    Ok(())
}

/// Checks that a container outlives a restart of its agent, both by `quiltd operator restart` and by systemd.
async fn check_restarts(hosts: &Hosts) -> Result<()> {
    let mirror = r#"echo 'mirrors: {docker.io: {endpoint: ["http://10.0.0.254:5000"]}}' > /etc/quiltd/registries.yaml
        quiltd setup agent --registries-file /etc/quiltd/registries.yaml"#;
    hosts.run_on(4, mirror).await?;
    hosts.run("kubectl run web --image nginx:1.22; kubectl wait --for=condition=Ready pod/web --timeout=2m").await?;

    let find_process = "pgrep --oldest --exact nginx";
    let process = hosts.run_on(4, find_process).await?;
    for restart in ["quiltd operator restart --agents --yes", "ssh -n root@10.0.0.4 systemctl restart quiltd-agent"] {
        hosts.run(restart).await?;
        until("the Pod answers", || hosts.run("kubectl exec web -- curl --fail 127.0.0.1")).await?;
        expect_on(hosts, 4, find_process, &process).await?;
    }
    Ok(())
}

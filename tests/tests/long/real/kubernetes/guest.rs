//! Builds a virtual machine for the kubelet from Debian's packages. A kubelet changes the mounts,
//! the firewall and the settings of its kernel, so it must not run on this machine.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use xtask::workspace;

use super::{POD_PORTS, TENANT_PORT, images};
use crate::real::output;
use crate::real::programs::{from_conda, required};

const NODE: &str = "busybox-static containerd runc containernetworking-plugins iptables mount";
const KUBELET_PORT: u16 = 10250;

/// Unpacks packages and their dependencies in `target/real/NAME`, unless they are there already.
/// The packages are not installed, and their scripts do not run.
pub(super) fn unpacked(name: &str, packages: &str) -> Result<PathBuf> {
    let root = workspace::target().join("real").join(name);
    if root.exists() {
        return Ok(root);
    }
    println!("unpacking {packages} in {}", root.display());
    fs::create_dir_all(workspace::target().join("real"))?;
    let dir = tempfile::tempdir_in(workspace::target().join("real"))?;
    let mut download = Command::new(required("apt-get", "Debian 12 or later")?);
    download.args(["install", "--download-only", "--yes", "--no-install-recommends"]);
    download.args(["-oDir::State::status=/dev/null", "-oDebug::NoLocking=1"]);
    download.args(["-oDir::Cache::pkgcache=", "-oDir::Cache::srcpkgcache="]);
    download.arg(format!("-oDir::Cache::archives={}", dir.path().display()));
    output(download.args(packages.split(' '))).context("run `apt-get update` first")?;
    // Since Debian 13, packages expect that these folders are links.
    let unpack = "for it in bin sbin lib lib64; do mkdir -p root/usr/$it; ln -s usr/$it root; done
        for it in *.deb; do
          dpkg-deb --fsys-tarfile $it | tar x --keep-directory-symlink -C root
        done
        rm -r root/usr/share/doc";
    output(Command::new("sh").args(["-ec", unpack]).current_dir(&dir))?;
    fs::rename(dir.path().join("root"), &root)?;
    Ok(root)
}

/// Writes the guest's disk into `dir`, and returns the arguments with which qemu starts the guest.
pub(super) fn build(dir: &Path, kubeconfig: &str) -> Result<Vec<String>> {
    let root = dir.join("guest");
    let kernel = unpacked("kernel", "linux-image-cloud-amd64")?;
    let version =
        fs::read_dir(kernel.join("lib/modules"))?.next().context("no kernel")??.file_name();
    output(Command::new("cp").arg("-a").arg(unpacked("node", NODE)?).arg(&root))?;
    output(Command::new("cp").arg("-a").args([kernel.join("lib/modules"), root.join("lib")]))?;
    output(Command::new(root.join("bin/busybox")).args(["depmod", "-b"]).arg(&root).arg(&version))?;
    let kubelet = from_conda("kubelet", "kubernetes-node")?;
    for name in ["kubelet", "kube-proxy"] {
        fs::copy(kubelet.with_file_name(name), root.join("usr/bin").join(name))?;
    }
    fs::create_dir_all(root.join("dev"))?;
    fs::write(root.join("etc/kubeconfig"), kubeconfig)?;
    fs::write(root.join("init"), include_str!("init.sh"))?;
    fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755))?;
    images::write_all(&root.join("images"))?;

    // In the user namespace, the files belong to root.
    let mut format = Command::new("unshare");
    format.args(["--map-root-user", "/sbin/mke2fs", "-q", "-t", "ext4", "-d", "guest"]);
    output(format.args(["disk", "16G"]).current_dir(dir))?;
    fs::remove_dir_all(&root)?;

    let ports = [KUBELET_PORT, TENANT_PORT].into_iter().chain(POD_PORTS);
    let forwards = Vec::from_iter(ports.map(|at| format!("hostfwd=tcp:127.0.0.1:{at}-:{at}")));
    // The kernel needs no module for an NVMe disk. The proof cuts no power, so it skips the syncs.
    let machine = format!(
        "-nodefaults -nographic -no-reboot -serial stdio -accel tcg -cpu max,la57=off \
         -smp 2 -m 4G -drive file=disk,format=raw,if=none,id=disk,cache=unsafe \
         -device nvme,drive=disk,serial=1 -nic user,model=virtio-net-pci,ipv6=off,{}",
        forwards.join(",")
    );
    let mut arguments = Vec::from_iter(machine.split(' ').map(str::to_owned));
    let image = format!("{}/boot/vmlinuz-{}", kernel.display(), version.display());
    // Without `tsc=reliable`, each reading of the clock goes to an emulated device, which is slow.
    let boot = "console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable devtmpfs.mount=1 \
                root=/dev/nvme0n1 rootwait rw init=/init";
    arguments.extend(["-kernel", &image, "-append", boot].map(str::to_owned));
    Ok(arguments)
}

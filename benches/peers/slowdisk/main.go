//go:build linux

// Runs a program whose disk can become slow:
//
//	slowdisk DIRECTORY PROGRAM [ARGUMENT...]
//
// The program replaces this process. A seccomp filter stops its syncs and large writes until a
// child process lets them continue. Unlike LD_PRELOAD, this also works for programs in Go. It
// needs Linux 5.19, and no privileges. The child ends with the program.
//
// The files in DIRECTORY become slow as soon as the file DIRECTORY.delays has `delays` as JSON. A
// later change of this file applies to the next call.
package main

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Smaller writes never wait. The filter cannot tell them from answers to clients.
const largeWriteBytes = 16 << 10

type delays struct {
	// Whether the syncs of the write-ahead log never return.
	LogHangs bool
	// The additional time for each sync.
	SyncSeconds float64
	// The bandwidth that all large writes share. 0 means no limit.
	BytesPerSecond uint64
}

// call is the kernel's `struct seccomp_notif`.
type call struct {
	id                   uint64
	thread, flags        uint32
	number, architecture uint32
	instruction          uint64
	arguments            [6]uint64
}

func (c call) writtenBytes() (sum uint64) {
	if c.number != unix.SYS_PWRITEV {
		return c.arguments[2]
	}
	memory, err := os.Open(fmt.Sprintf("/proc/%d/mem", c.thread))
	must(err)
	defer memory.Close()
	parts := make([]struct{ Address, Length uint64 }, c.arguments[2])
	list := io.NewSectionReader(memory, int64(c.arguments[1]), int64(binary.Size(parts)))
	must(binary.Read(list, binary.NativeEndian, parts))
	for _, part := range parts {
		sum += part.Length
	}
	return sum
}

// verdict is the kernel's `struct seccomp_notif_resp`.
type verdict struct {
	id, value    uint64
	errno, flags uint32
}

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "slowdisk:", err)
		os.Exit(1)
	}
}

// The filter and the child belong to one thread, and only the main thread keeps its id in an exec.
func init() { runtime.LockOSThread() }

// installFilter returns the file from which the stopped calls can be read.
func installFilter() *os.File {
	const load, ifEqual = unix.BPF_LD | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ
	const numberOffset, thirdArgumentOffset = 0, 32
	// Jt and Jf are the numbers of instructions to skip if the condition is true or false.
	code := []unix.SockFilter{
		{Code: load, K: numberOffset},
		{Code: ifEqual, K: unix.SYS_PWRITEV, Jt: 6},
		{Code: ifEqual, K: unix.SYS_FSYNC, Jt: 5},
		{Code: ifEqual, K: unix.SYS_FDATASYNC, Jt: 4},
		{Code: ifEqual, K: unix.SYS_WRITE, Jt: 1},
		{Code: ifEqual, K: unix.SYS_PWRITE64, Jf: 3},
		{Code: load, K: thirdArgumentOffset},
		{Code: unix.BPF_JMP | unix.BPF_JGE, K: largeWriteBytes, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	filter := unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]}
	must(unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
	// As with a real disk, only a fatal signal interrupts the wait.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
	calls, _, errno := unix.Syscall(
		unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&filter)))
	if errno != 0 {
		must(os.NewSyscallError("seccomp", errno))
	}
	return os.NewFile(calls, "calls")
}

// delayCalls runs in the child, whose standard input has the stopped calls.
func delayCalls(directory string) {
	var wanted delays
	var busyUntil time.Time
	for {
		var next call
		_, _, errno := unix.Syscall(
			unix.SYS_IOCTL, 0, unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&next)))
		if errno == unix.EINTR || errno == unix.ENOENT {
			continue
		} else if errno != 0 {
			must(errno)
		}
		resume := func() {
			answer := verdict{id: next.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			for errno := unix.EINTR; errno == unix.EINTR; {
				_, _, errno = unix.Syscall(
					unix.SYS_IOCTL, 0, unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&answer)))
			}
		}
		if text, _ := os.ReadFile(directory + ".delays"); len(text) > 0 {
			must(json.Unmarshal(text, &wanted))
		}
		path, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", next.thread, next.arguments[0]))
		path, isOnDisk := strings.CutPrefix(path, directory+"/")
		isLog := strings.HasPrefix(path, "log/") || strings.HasPrefix(path, "member/wal/")
		isSync := next.number == unix.SYS_FSYNC || next.number == unix.SYS_FDATASYNC
		switch {
		case !isOnDisk:
			resume()
		case isSync && isLog && wanted.LogHangs:
		case isSync && wanted.SyncSeconds > 0:
			time.AfterFunc(time.Duration(wanted.SyncSeconds*float64(time.Second)), resume)
		case !isSync && wanted.BytesPerSecond > 0 && next.writtenBytes() >= largeWriteBytes:
			wait := max(time.Until(busyUntil), 0)
			wait += time.Duration(next.writtenBytes() * uint64(time.Second) / wanted.BytesPerSecond)
			busyUntil = time.Now().Add(wait)
			time.AfterFunc(wait, resume)
		default:
			resume()
		}
	}
}

func main() {
	if len(os.Args) < 3 {
		must(fmt.Errorf("usage: slowdisk DIRECTORY PROGRAM [ARGUMENT...]"))
	}
	if os.Args[1] == "--child" {
		delayCalls(os.Args[2])
	}
	program, err := exec.LookPath(os.Args[2])
	must(err)
	child := exec.Command("/proc/self/exe", "--child", os.Args[1])
	child.Stdin = installFilter()
	child.Stderr = os.Stderr
	child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(child.Start())
	// With Yama, `writtenBytes` needs this permission. Without Yama, the call fails.
	_ = unix.Prctl(unix.PR_SET_PTRACER, uintptr(child.Process.Pid), 0, 0, 0)
	must(syscall.Exec(program, os.Args[2:], os.Environ()))
}

package main

// Makes the disks and links of running members slow. It needs no privileges, and treats all systems
// alike.

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A fault is the content of the file `-fault`, which slow_faults.py creates when the fault begins.
type fault struct {
	Members []member `json:"members"`
	// The Unix time at which the fault ends.
	EndMillis int64 `json:"end_millis"`
	// What the fault adds to each sync, and to each round trip.
	SyncMillis      int64 `json:"sync_millis"`
	RoundTripMillis int64 `json:"round_trip_millis"`
	// The bandwidth of each member in each direction. 0 is unlimited.
	KilobitsPerSecond int64 `json:"kilobits_per_second"`
}

type member struct {
	Pid int `json:"pid"`
	// Where the member listens for its peers.
	Address string `json:"address"`
}

// currentFault returns the fault that is in effect. Without one, the result has no members.
func currentFault() (current fault) {
	if *faultFile == "" {
		return fault{}
	}
	text, err := os.ReadFile(*faultFile)
	if errors.Is(err, fs.ErrNotExist) {
		return fault{}
	}
	check(err)
	check(json.Unmarshal(text, &current))
	if time.Now().UnixMilli() >= current.EndMillis {
		return fault{}
	}
	return current
}

// confirmFault creates a file that tells slow_faults.py that the fault has reached a member.
func confirmFault(pid int) {
	check(must(os.OpenFile(fmt.Sprintf("%s.%d", *faultFile, pid), os.O_CREATE, 0o644)).Close())
}

// execWithSlowSyncs replaces this process with a server. A seccomp filter makes each of the
// server's syncs wait for a child process, which runs `delaySyncs`.
//
// strace cannot do this, because it keeps one delay from the start, when the leader is still
// unknown.
func execWithSlowSyncs(command []string) {
	// The filter and the child's death signal belong to this thread, which `exec` keeps.
	runtime.LockOSThread()
	const isEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
	filter := []unix.SockFilter{
		// Loads the number of the system call.
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS},
		{Code: isEqual, K: unix.SYS_FSYNC, Jt: 2},
		{Code: isEqual, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	check(unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
	// Without the second flag, each signal would restart the delay.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		log.Fatalf("cannot install a seccomp filter, which needs Linux 5.19: %v", errno)
	}
	child := exec.Command(must(os.Executable()), "-fault", *faultFile, "delay-syncs")
	child.Stdin, child.Stderr = os.NewFile(listener, "seccomp"), os.Stderr
	child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(child.Start())
	check(syscall.Exec(must(exec.LookPath(command[0])), command, os.Environ()))
}

// delaySyncs holds each sync of the parent process for the fault's delay, or until the fault ends.
// Standard input is the listener of the seccomp filter.
func delaySyncs() {
	server := os.Getppid()
	for {
		// The kernel's `seccomp_notif`.
		var call struct {
			id uint64
			_  [72]byte
		}
		if !seccompIoctl(unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) {
			continue
		}
		go func() {
			f := currentFault()
			if f.SyncMillis > 0 && slices.ContainsFunc(f.Members, func(m member) bool { return m.Pid == server }) {
				confirmFault(server)
				time.Sleep(time.Duration(min(f.SyncMillis, f.EndMillis-time.Now().UnixMilli())) * time.Millisecond)
			}
			// The kernel's `seccomp_notif_resp`.
			response := struct {
				id    uint64
				_     [12]byte
				flags uint32
			}{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			seccompIoctl(unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response))
		}()
	}
}

// seccompIoctl returns false if the sync no longer waits, because a signal has interrupted it.
func seccompIoctl(request uintptr, argument unsafe.Pointer) bool {
	for {
		switch _, _, errno := unix.Syscall(unix.SYS_IOCTL, 0, request, uintptr(argument)); errno {
		case 0:
			return true
		case unix.ENOENT:
			return false
		case unix.EINTR:
		default:
			log.Fatalf("seccomp ioctl %#x: %v", request, errno)
		}
	}
}

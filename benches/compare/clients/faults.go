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
	// The bandwidth of each member's disk, which needs `-count-writes`. 0 is unlimited.
	DiskBytesPerSecond int64 `json:"disk_bytes_per_second"`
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
	const isGreater = unix.BPF_JMP | unix.BPF_JGT | unix.BPF_K
	const loadWord = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS
	// The offsets in the kernel's `seccomp_data`, on a little-endian machine.
	const number, descriptor, size = 0, 16, 32
	writeAction := uint32(unix.SECCOMP_RET_ALLOW)
	if *countsWrites {
		writeAction = unix.SECCOMP_RET_USER_NOTIF
	}
	filter := []unix.SockFilter{
		{Code: loadWord, K: number},
		{Code: isEqual, K: unix.SYS_FSYNC, Jt: 1},
		{Code: isEqual, K: unix.SYS_FDATASYNC, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: isEqual, K: unix.SYS_WRITE, Jt: 1},
		{Code: isEqual, K: unix.SYS_PWRITE64, Jf: 5},
		// The child inherits the filter, and must not wait for itself. It writes only to standard
		// error, and 8 bytes at a time to an eventfd.
		{Code: loadWord, K: descriptor},
		{Code: isGreater, K: 2, Jf: 3},
		{Code: loadWord, K: size},
		{Code: isGreater, K: 8, Jf: 1},
		{Code: unix.BPF_RET, K: writeAction},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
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
	// The bytes that each file has received since its last sync. All files share the disk.
	unsyncedBytes := map[string]int64{}
	var disk wire
	for {
		// The kernel's `seccomp_notif`.
		var call struct {
			id        uint64
			_         [8]byte
			number    int32
			_         [12]byte
			arguments [6]int64
		}
		if !seccompIoctl(unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) {
			continue
		}
		// This fails only if the server has closed the file or has exited, and then so does the call.
		file, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", server, call.arguments[0]))
		if call.number == unix.SYS_WRITE || call.number == unix.SYS_PWRITE64 {
			unsyncedBytes[file] += call.arguments[2]
			resume(call.id)
			continue
		}
		sizeBytes := unsyncedBytes[file]
		delete(unsyncedBytes, file)
		go func() {
			f := currentFault()
			delay := time.Duration(f.SyncMillis) * time.Millisecond
			if f.DiskBytesPerSecond > 0 {
				delay += disk.reserve(time.Duration(sizeBytes) * time.Second / time.Duration(f.DiskBytesPerSecond))
			}
			if delay > 0 && slices.ContainsFunc(f.Members, func(m member) bool { return m.Pid == server }) {
				confirmFault(server)
				time.Sleep(min(delay, time.Until(time.UnixMilli(f.EndMillis))))
			}
			resume(call.id)
		}()
	}
}

// resume lets the kernel run a system call that the filter has held.
func resume(id uint64) {
	// The kernel's `seccomp_notif_resp`.
	response := struct {
		id    uint64
		_     [12]byte
		flags uint32
	}{id: id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
	seccompIoctl(unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response))
}

// seccompIoctl returns false if the call no longer waits, because a signal has interrupted it.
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

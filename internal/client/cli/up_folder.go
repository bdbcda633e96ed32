package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/login"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/storage/store"
)

// clusterFolder is the folder that holds the keys, the store and the addresses of a cluster that `up` runs. While
// the folder has a lock file, the user's other commands connect to this cluster with these keys. So `up` never has
// to change the login that `millrace login` saved. An orderly stop removes the lock file. If the file exists but
// is not locked, the cluster has crashed.
type clusterFolder string

// The files in a clusterFolder.
const (
	clusterLockFile    = "lock"
	clusterAddressFile = "addresses.json"
	clusterLogFile     = "coordinator.log"
)

func (f clusterFolder) path(name string) string { return filepath.Join(string(f), name) }
func (f clusterFolder) keysDir() string         { return f.path("keys") }

func (f clusterFolder) operatorTLSFiles() identity.Files {
	return mtls.FilesIn(f.keysDir(), string(identity.Operator))
}

// clusterExitState says how `up` has ended.
type clusterExitState int

const (
	clusterCrashed clusterExitState = iota
	clusterStopped
	clusterNotStarted // the cluster never started; a lock file from an earlier crash stays in place
)

// lockClusterFolder creates and locks a cluster's folder. rawArgs is the user's command line, from which an error
// derives a suggestion.
//
// The lock is a POSIX record lock, which other processes can test without taking it. Closing any descriptor of the file
// releases such a lock, so this process must not call isClusterRunning afterwards.
func lockClusterFolder(name string, rawArgs []string) (_ clusterFolder, unlock func(clusterExitState), err error) {
	path, err := store.MakeStateFolder(upCommandName, name)
	if err != nil {
		return "", nil, usageErrorf("there is no folder for the cluster's keys and jobs: %w; set XDG_STATE_HOME", err)
	}
	folder := clusterFolder(path)

	hadCrashed := folder.hasLockFile()
	lock, err := os.OpenFile(folder.path(clusterLockFile), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return "", nil, failureError(err)
	}

	err = syscall.FcntlFlock(lock.Fd(), syscall.F_SETLK, &syscall.Flock_t{Type: syscall.F_WRLCK})
	if errors.Is(err, syscall.EAGAIN) || errors.Is(err, syscall.EACCES) {
		lock.Close()
		addrs, _ := folder.loadAddresses()
		return "", nil, usageErrorf("your cluster %s is already up on %s\nA second pool needs both --name and --server:\n  %s\nFor a second cluster, add only --name.",
			name, addrs.Hostname, suggestSecondPoolCommand(rawArgs, name+"-2", addrs.Advertised))
	}

	return folder, func(end clusterExitState) {
		if end == clusterStopped || end == clusterNotStarted && !hadCrashed {
			os.Remove(lock.Name())
		}
		lock.Close()
	}, nil
}

// suggestSecondPoolCommand rewrites the user's `up` command line into a command that adds a second pool to the running
// cluster.
func suggestSecondPoolCommand(rawArgs []string, name, server string) string {
	end := slices.Index(rawArgs, "--")
	if end < 0 {
		end = len(rawArgs)
	}

	words := []string{"millrace"}
	for i := 0; i < end; i++ {
		nameWithDashes, _, hasValue := strings.Cut(rawArgs[i], "=")
		flag, isFlag := strings.CutPrefix(nameWithDashes, "--")
		mustDrop := isFlag && (flag == "name" || slices.Contains(upCoordinatorFlags, flag))
		if !mustDrop {
			words = append(words, rawArgs[i])
		} else if !hasValue {
			i++ // drop the flag's value too
		}
	}

	words = slices.Concat(words, []string{"--name", name, "--server", server}, rawArgs[end:])
	for i, word := range words {
		if word == "" || strings.ContainsAny(word, " \t\n'\"\\$`*?[]{}()<>|&;#~!") {
			words[i] = shellword.Quote(word)
		}
	}
	return strings.Join(words, " ")
}

// hasLockFile reports whether the folder's lock file exists, which means that the cluster is running or has crashed.
func (f clusterFolder) hasLockFile() bool { return !modTime(f.path(clusterLockFile)).IsZero() }

// isClusterRunning reports whether another process runs the cluster. On a file system without locks, it reports whether
// the lock file exists.
func (f clusterFolder) isClusterRunning() bool {
	file, err := os.Open(f.path(clusterLockFile))
	if err != nil {
		return false
	}
	defer file.Close()
	lock := syscall.Flock_t{Type: syscall.F_RDLCK}
	return syscall.FcntlFlock(file.Fd(), syscall.F_GETLK, &lock) != nil || lock.Type != syscall.F_UNLCK
}

// ensureKeys creates the cluster's keys if they are missing. It always issues a new certificate for the cluster's
// owner, with the role of operator.
func (f clusterFolder) ensureKeys(owner string) error {
	options := &certsOptions{credentialOptions: credentialOptions{validity: defaultCertValidity}}
	builder := &keyFolderBuilder{folder: f.keysDir(), options: options}
	builder.ensureCA()
	builder.ensureCertificate(string(identity.Coordinator), identity.Coordinator)
	builder.ensureSymmetricKey("gossip.key")
	builder.ensureSymmetricKey("lease.key")
	if builder.err != nil {
		return builder.err
	}

	operator := f.operatorTLSFiles()
	// Remove the old files first. If the owner is named "operator", identity.IssueCertificate writes to these same
	// paths.
	_ = os.Remove(operator.Cert)
	_ = os.Remove(operator.Key)
	made, err := identity.IssueCertificate(f.keysDir(), owner, []identity.Role{identity.Operator}, nil, defaultCertValidity)
	if err != nil {
		return err
	}
	if err := errors.Join(os.Rename(made.Key, operator.Key), os.Rename(made.Cert, operator.Cert)); err != nil {
		return err
	}
	return durable.SyncParent(operator.Cert)
}

// clusterAddresses says where a cluster's coordinator runs, or ran last.
type clusterAddresses struct {
	Hostname   string `json:"Machine"` // the host name of the coordinator's machine
	Local      string // the HOST:PORT for clients on the coordinator's machine
	Advertised string // the HOST:PORT for other machines, which may share the home folder
	GossipPort string
}

func (f clusterFolder) saveAddresses(addrs clusterAddresses) error {
	text, err := json.Marshal(addrs)
	if err != nil {
		return err
	}
	return durable.WriteFile(f.path(clusterAddressFile), text, 0o600, durable.ReplaceIfExists)
}

func (f clusterFolder) loadAddresses() (addrs clusterAddresses, err error) {
	text, err := os.ReadFile(f.path(clusterAddressFile))
	if err != nil {
		return addrs, err
	}
	err = json.Unmarshal(text, &addrs)
	return addrs, err
}

func (a clusterAddresses) isOnThisMachine() bool {
	machine, _ := os.Hostname()
	return machine == a.Hostname
}

// clientAddress returns the coordinator's address for clients on this machine.
func (a clusterAddresses) clientAddress() string {
	if a.isOnThisMachine() {
		return a.Local
	}
	return a.Advertised
}

// matchesServer reports whether a value of --server names this coordinator.
func (a clusterAddresses) matchesServer(server string) bool {
	server, _ = normalizeServerList(server) // an invalid address matches nothing
	sameMachine := gossip.HostFromAddress(server) == a.Hostname || a.isOnThisMachine() && identity.IsLoopbackAddress(server)
	return haveCommonAddress(server, a.Advertised+","+a.clientAddress()) || sameMachine && portOf(server) == portOf(a.Local)
}

// findOwnCluster looks for a cluster that the user started with `up`, and returns its folder and address. The
// folder is "" if there is no such cluster. With --server, it looks for the cluster at that address. Otherwise it
// picks the cluster that started last, unless the user has logged in elsewhere since then. It fails if the cluster
// has crashed, so that jobs are not sent to another cluster by accident.
func findOwnCluster(server string) (found clusterFolder, address string, err error) {
	state, err := fileperm.StateFolder()
	if err != nil {
		return "", "", nil
	}

	entries, _ := os.ReadDir(filepath.Join(state, upCommandName)) // the folder is missing before the first `up`
	latest := lastLoginTime()
	for _, entry := range entries {
		folder := clusterFolder(filepath.Join(state, upCommandName, entry.Name()))
		addrs, err := folder.loadAddresses()
		isNamed := err == nil && addrs.matchesServer(server)
		switch started := modTime(folder.path(clusterAddressFile)); {
		case !folder.hasLockFile(): // the cluster was stopped in an orderly way
		case isNamed && folder.isClusterRunning():
			return folder, server, nil
		case isNamed: // keep looking: another cluster may be running at the same address
			found = folder
			address = server
		case server == "" && started.After(latest):
			found = folder
			address = addrs.clientAddress()
			latest = started
		}
	}

	if found != "" && !found.isClusterRunning() {
		return "", "", failureError(fmt.Errorf("your cluster %s %w\n"+
			"Run the same millrace up again, and its jobs continue. To stop using this cluster, delete %s",
			filepath.Base(string(found)), errOwnClusterCrashed, found.path(clusterLockFile)))
	}
	return found, address, nil
}

var errOwnClusterCrashed = errors.New("is down: its millrace up has crashed or was killed")

// lastLoginTime returns the time of the last `millrace login`. It is zero without a saved login.
func lastLoginTime() time.Time {
	dir, _ := login.Folder()
	return modTime(filepath.Join(dir, login.ServerFile))
}

// modTime returns when a file was written. It is zero for a missing file.
func modTime(path string) time.Time {
	info, err := os.Stat(path)
	if err != nil {
		return time.Time{}
	}
	return info.ModTime()
}

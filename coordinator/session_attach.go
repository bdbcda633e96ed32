package coordinator

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode"

	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Limits for a worker's Attach message: list lengths in entries, and string lengths in bytes.
const (
	maxNameBytes          = 63
	maxWorkerSlots        = 4_096
	maxVersionBytes       = 200
	maxProcessors         = 2_000 // each Go function counts twice
	maxProcessorNameBytes = 4_200 // room for a prefix and a file path
	maxDataRoots          = 64
	maxDataRootBytes      = 4_096
	maxJobsReported       = 1_000_000
)

// attachInfo holds the fields of an Attach message that are used only to display and probe the worker.
type attachInfo struct {
	workerIncarnation uint64
	workerVersion     string
	dataRoots         []string
	remoteAddress     string // the remote address of the worker's session
	hostName          string
	machineAddress    string // see peerMachineAddress
}

func newAttachInfo(ctx context.Context, a *workpb.Attach) attachInfo {
	info := attachInfo{
		workerIncarnation: a.GetIncarnation(),
		workerVersion:     a.GetVersion(),
		dataRoots:         a.GetDataRoots(),
		remoteAddress:     "an unknown address",
	}
	if p, ok := peer.FromContext(ctx); ok {
		info.remoteAddress = p.Addr.String()
		info.hostName = a.GetHost()
		info.machineAddress = peerMachineAddress(p)
	}
	return info
}

// admitWorker returns an error if a worker may not begin a session with the given Attach message, which may be nil.
// The ledger can still refuse a worker that passes these checks, for example because its name is taken.
func (l *leader) admitWorker(ctx context.Context, a *workpb.Attach) error {
	// Check the cluster first, because the other refusals would make another cluster's worker exit.
	if err := l.checkWorkerBelongsToCluster(a); err != nil {
		return err
	}
	if err := checkAttach(a, l.c.config.Version); err != nil {
		return err
	}
	if err := identity.RequireNameMatchesCert(ctx, a.GetWorker()); err != nil {
		return err
	}
	if err := l.c.config.checkWorkerStoreAccess(a); err != nil {
		l.logger.Warn("session refused", "worker", a.GetWorker(), "reason", err)
		return err
	}
	return nil
}

// checkAttach validates a worker's Attach message. version is the coordinator's version, which errors quote.
func checkAttach(a *workpb.Attach, version string) error {
	switch {
	case a == nil:
		return rpc.Errorf(api.Invalid, "the first message of a session must be an attach")
	case a.GetWorker() == "" || len(a.GetWorker()) > maxNameBytes:
		return rpc.Errorf(api.Invalid, "a worker's name has 1 to %d bytes, not %d", maxNameBytes, len(a.GetWorker()))
	case strings.ContainsFunc(a.GetWorker(), isInvalidNameRune):
		return rpc.Errorf(api.Invalid, "the worker's name %q contains a slash, a space or an unprintable character; choose another --name", a.GetWorker())
	}

	if err := checkProtocolVersion(a, protocol.Version, version); err != nil {
		return err
	}
	for _, check := range []func(*workpb.Attach) error{checkAttachLimits, checkLabels} {
		if err := check(a); err != nil {
			return rpc.Errorf(api.Invalid, "worker %s: %v", a.GetWorker(), err)
		}
	}
	return nil
}

// checkWorkerBelongsToCluster refuses a worker that belongs to another cluster. The refusal is temporary, so that the
// worker keeps its leases and continues to look for its own coordinator.
func (l *leader) checkWorkerBelongsToCluster(a *workpb.Attach) error {
	if required := a.GetExpectedLogName(); len(required) > 0 && !bytes.Equal(required, l.logName[:]) {
		return rpc.Errorf(api.Unavailable, "the coordinator at %s uses a different store than this worker's cluster; "+
			"to move the worker there, restart it with that coordinator's --join or --token", l.c.config.Address)
	}
	return nil
}

// checkWorkerStoreAccess rejects a worker that has direct access to the store, if Config.ProxyWorkerStoreAccess forbids
// that.
func (c Config) checkWorkerStoreAccess(a *workpb.Attach) error {
	if c.ProxyWorkerStoreAccess && a.GetReadsPrivateStore() {
		return rpc.Errorf(api.Forbidden, "worker %s can read the coordinator's store %s, which holds everyone's jobs and results: "+
			"run the worker as a user or on a machine without access to the store; "+
			"if you trust all workers, or are trying Millrace on one machine, start the coordinator with --share-store", a.GetWorker(), c.StoreURL)
	}
	return nil
}

// isInvalidNameRune reports whether r is forbidden in a worker's name. Names are used in file names, addresses and
// logs.
func isInvalidNameRune(r rune) bool { return r == '/' || unicode.IsSpace(r) || !unicode.IsPrint(r) }

// checkProtocolVersion returns an error unless the worker uses the coordinator's protocol version.
func checkProtocolVersion(a *workpb.Attach, own uint32, version string) error {
	theirs := a.GetProtocolVersion()
	if theirs == own {
		return nil
	}

	behind := "worker"
	ahead := "coordinator"
	if theirs > own {
		behind, ahead = ahead, behind
	}
	return rpc.Errorf(api.Invalid, "worker %s (version %s) speaks protocol %d, and its coordinator (version %s) protocol %d: upgrade the %s to the version of the %s",
		a.GetWorker(), cmp.Or(protocol.Truncate(a.GetVersion(), maxVersionBytes), "unknown"), theirs, cmp.Or(version, "unknown"), own, behind, ahead)
}

func checkAttachLimits(a *workpb.Attach) error {
	switch {
	case a.GetSession() == 0:
		return fmt.Errorf("its session number is 0; it must be at least 1")
	case a.GetSlots() < 1 || a.GetSlots() > maxWorkerSlots:
		return fmt.Errorf("it has %d slots; it must be 1 to %d", a.GetSlots(), maxWorkerSlots)
	case a.GetGpus() > resources.MaxGPUs:
		return fmt.Errorf("it has %d GPUs; at most %d are allowed", a.GetGpus(), resources.MaxGPUs)
	case a.GetMemoryBytes() < 0:
		return fmt.Errorf("its memory is %d bytes; it can't be negative", a.GetMemoryBytes())
	case len(a.GetVersion()) > maxVersionBytes:
		return fmt.Errorf("its version has %d bytes; at most %d are allowed", len(a.GetVersion()), maxVersionBytes)
	// Restrict the host name, because it is later passed to a pool's launcher.
	case len(a.GetHost()) > protocol.MaxHostNameBytes || strings.ContainsFunc(a.GetHost(), isInvalidNameRune):
		return fmt.Errorf("its host must have at most %d bytes, without slashes and spaces", protocol.MaxHostNameBytes)
	case len(a.GetSandbox()) > maxNameBytes:
		return fmt.Errorf("its sandbox level has %d bytes; at most %d are allowed", len(a.GetSandbox()), maxNameBytes)
	case len(a.GetZone()) > maxNameBytes:
		return fmt.Errorf("its zone has %d bytes; at most %d are allowed", len(a.GetZone()), maxNameBytes)
	case len(a.GetJobs()) > maxJobsReported:
		return fmt.Errorf("it caches data of %d jobs; at most %d are allowed", len(a.GetJobs()), maxJobsReported)
	}

	if err := checkListLimits("processors", a.GetProcessors(), maxProcessors, maxProcessorNameBytes); err != nil {
		return err
	}
	if err := checkListLimits("data root identities", slices.Collect(maps.Values(a.GetDataRootIds())), maxDataRoots, maxNameBytes); err != nil {
		return err
	}
	return checkListLimits("data roots", a.GetDataRoots(), maxDataRoots, maxDataRootBytes)
}

func checkLabels(a *workpb.Attach) error {
	if len(a.GetLabels()) > jobspec.MaxLabels {
		return fmt.Errorf("it has %d labels; at most %d are allowed", len(a.GetLabels()), jobspec.MaxLabels)
	}
	for key, value := range a.GetLabels() {
		if key == "" || max(len(key), len(value)) > jobspec.MaxLabelBytes {
			return fmt.Errorf("label %q: a name has 1 to %d bytes, a value at most as many", protocol.Truncate(key+"="+value, maxQuotedNameBytes), jobspec.MaxLabelBytes)
		}
	}
	return nil
}

// checkListLimits returns an error if a list has too many entries, or if an entry is too long.
func checkListLimits(what string, list []string, maxEntries, maxEntryBytes int) error {
	if len(list) > maxEntries {
		return fmt.Errorf("it has %d %s; at most %d are allowed", len(list), what, maxEntries)
	}
	for _, entry := range list {
		if len(entry) > maxEntryBytes {
			return fmt.Errorf("one of its %s has %d bytes; at most %d are allowed", what, len(entry), maxEntryBytes)
		}
	}
	return nil
}

package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/spf13/cobra"

	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/server"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/storage/store/storeurl"
)

const coordinatorCommandName = "coordinator"

// These are a coordinator's default addresses. Clients connect to defaultListenAddr, and workers join the
// cluster at defaultGossipAddr. With --pki, --listen defaults to allInterfacesAddr instead.
const (
	defaultListenAddr = "127.0.0.1:7400"
	defaultGossipAddr = "127.0.0.1:7401"
	allInterfacesAddr = "0.0.0.0:7400"
)

const coordinatorLongHelp = `Run a coordinator, which accepts jobs and assigns their batches to workers. It
prints its addresses, logs to standard error, and runs until you stop it.

Clients use the listen address (millrace submit --server), and workers use the
gossip address (millrace worker --join). To serve other machines, create keys
with millrace admin certs and pass their folder to --pki. A read-only folder
with only ca.crt and ca.key also works.

Jobs and results are kept in the store. After a restart, jobs continue without
repeating finished work. If coordinators share a store, one leads and the others
are standbys. Connect the coordinators to each other with --join.`

const coordinatorExample = `  # Serve this machine only
  millrace coordinator

  # Serve other machines, with keys from millrace admin certs
  millrace coordinator --pki pki

  # Pick free ports and print them as JSON
  millrace coordinator --listen 127.0.0.1:0 --json

  # Add a standby that shares the first coordinator's store
  millrace coordinator --listen 10.0.0.2:7400 --store /shared/millrace \
    --join 10.0.0.1:7401 --pki pki

  # Limit anna to 8 slots and every other user to 2
  millrace coordinator --quota anna=8 --quota '*=2'`

var coordinatorFlagGroups = []flagGroup{
	{"Addresses", []string{"listen", "gossip", "join", "advertise", "gossip-profile"}},
	{"Security", append([]string{"pki", "tls-ca-key", "cert-valid", "lease-key-file", "share-store"}, securityFlagNames...)},
	{"Jobs", []string{"store", "keep-for", "keep-jobs", "max-jobs", "max-memory", "max-upload", "quota", "max-batch-time", "access", "wait-for-worker"}},
	{"Workers", []string{"lease", "heartbeat", "worker-gone", "target-lease", "max-workers"}},
	{"Monitoring", append([]string{"probe-listen"}, monitoringFlagNames...)},
	{"Other flags", []string{"help"}},
}

type coordinatorOptions struct {
	config           server.Config
	pkiDir           string
	slotQuotasByUser map[string]string
}

func (a *app) coordinatorCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: coordinatorCommandName, Short: "Run a coordinator",
		Long: coordinatorLongHelp, Example: coordinatorExample, Args: cobra.NoArgs,
	}
	o := addCoordinatorFlags(cmd)
	setHelpFlagGroups(cmd, coordinatorFlagGroups)
	addSecurityFlagCompletions(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return a.runCoordinator(cmd.Context(), o) }
	return cmd
}

func addCoordinatorFlags(cmd *cobra.Command) *coordinatorOptions {
	o := &coordinatorOptions{}
	c := &o.config
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.SortFlags = false

	f.AddString(&c.ListenAddr, "listen", "host:port", defaultListenAddr+", or "+allInterfacesAddr+" with --pki",
		"the address for clients and workers; port 0 picks a free port")
	f.AddString(&c.GossipAddr, "gossip", "host:port", "the --listen port plus 1", "the address for gossip, which workers join")
	f.AddList(&c.JoinAddrs, "join", "host:port", "", "the gossip address of a cluster member, such as another coordinator")

	addPKIFlag(f, &o.pkiDir)
	addNetworkFlags(f, networkFlagValues{&c.AdvertiseAddr, &c.GossipKeyFile, &c.GossipProfile, &c.Insecure, &c.TLS}, "detected")
	c.CertValidity = server.DefaultCertValidity
	f.AddString(&c.CAKeyFile, "tls-ca-key", "file", "", "the private key of --tls-ca, for signing tokens and certificates")
	f.AddDuration(&c.CertValidity, "cert-valid", "", time.Hour, "how long issued certificates are valid; they renew after a day, or after two thirds of this time if that is sooner")
	f.AddString(&c.LeaseKeyFile, "lease-key-file", "file", "lease.key beside --tls-key", "with TLS, sign leases with the keys in this file, which must be the same on all coordinators")
	f.AddBool(&c.ShareStore, "share-store", "with TLS, let workers access the store directly; every worker can then read and change all jobs")

	o.addJobFlags(f)
	o.addWorkerFlags(f)
	addMonitoringFlags(f, &c.TelemetryAddrs)
	f.AddString(&c.ProbeAddr, "probe-listen", "host:port", "", "serve /healthz and /leader on this address, over plain HTTP")
	return o
}

func (o *coordinatorOptions) addJobFlags(f settings.Flags) {
	f.AddString(&o.config.StoreURL, "store", "url", "one folder per port in $XDG_STATE_HOME/millrace", "where to keep jobs and results: a folder, s3://…, gs://… or az://…")
	defaults := ledger.DefaultConfig()
	c := &o.config.Coordinator
	c.JobRetention = time.Hour
	c.MaxEndedJobs = defaults.MaxEndedJobs
	c.MaxJobs = defaults.MaxLiveJobs
	c.MaxUploadBytes = coordinator.DefaultMaxUploadBytes
	c.NoEligibleWorkerTimeout = defaults.UnschedulableTimeout

	f.AddDuration(&c.JobRetention, "keep-for", "", time.Millisecond, "how long to keep a job and its result after the job ends, unless it was submitted with --keep or is a failed stream; a job that can be retried or has unread results stays for 7d if there is room")
	f.AddInt(&c.MaxEndedJobs, "keep-jobs", "", 1, "the maximum number of ended jobs to keep, not counting those with --keep, or with a result that is unread and within --keep-for")
	f.AddInt(&c.MaxJobs, "max-jobs", "", 1, "the maximum number of unfinished jobs, and also of the ended jobs that --keep-jobs doesn't count; one user can use at most half of the capacity that other users leave free")
	f.AddByteSize(&c.MaxMemoryBytes, "max-memory", "70% of free memory", 64<<20, "memory for requests, jobs and results; one user can use at most half of the memory that other users leave free")
	f.AddByteSize(&c.MaxUploadBytes, "max-upload", "", 1, "the maximum size of a job's uploaded files")
	f.AddChoice((*string)(&c.JobAccess), "access", "own", "with TLS, the access that users have to other users' jobs",
		string(coordinator.AccessOwn), string(coordinator.AccessRead), string(coordinator.AccessAll))
	f.AddDuration(&c.NoEligibleWorkerTimeout, "wait-for-worker", "", time.Second, "fail a job if no worker is able to run it for this long")
	f.AddDuration(&c.MaxBatchTime, "max-batch-time", "no limit", time.Millisecond, "stop any batch that runs longer than this, regardless of its job's --timeout")
	f.AddMap(&o.slotQuotasByUser, "quota", "user=slots", "limit the slots that a user can use at once; * means every other user", func(user, slots string) error {
		if n, err := strconv.Atoi(slots); err != nil || n < 1 {
			return fmt.Errorf("%s=%s: slots must be a whole number, 1 or more", user, slots)
		}
		return nil
	})
}

func (o *coordinatorOptions) addWorkerFlags(f settings.Flags) {
	defaults := ledger.DefaultConfig()
	c := &o.config.Coordinator
	c.LeaseDuration = defaults.Fleet.LeaseDuration
	c.TargetBatchTime = defaults.BatchSizing.TargetDuration
	c.MaxSessions = defaults.Fleet.MaxWorkers

	f.AddDuration(&c.LeaseDuration, "lease", "", 100*time.Millisecond, "reassign a batch if its worker sends no heartbeat for this long")
	f.AddDuration(&c.HeartbeatInterval, "heartbeat", "1s, or a third of --lease", 10*time.Millisecond, "how often workers send a heartbeat")
	f.AddDuration(&c.WorkerReconnectTimeout, "worker-gone", "30s, or three times --lease", time.Millisecond, "treat a worker as gone after it is disconnected for this long")
	f.AddDuration(&c.TargetBatchTime, "target-lease", "", time.Millisecond, "size batches so that each takes about this long")
	f.AddInt(&c.MaxSessions, "max-workers", "", 1, "the maximum number of workers")
}

// validateAndSetDefaults validates the parsed flags, and fills in the defaults that depend on other flags or on the
// machine. For example, the default --gossip port is the --listen port plus 1.
func (o *coordinatorOptions) validateAndSetDefaults() error {
	c := &o.config
	if o.pkiDir != "" {
		if err := fillTLSPathsFromPKI(o.pkiDir, identity.Coordinator, &c.TLS); err != nil {
			return err
		}
		c.ListenAddr = cmp.Or(c.ListenAddr, allInterfacesAddr)
		gossipKey := filepath.Join(o.pkiDir, "gossip.key")
		if isDerived := c.TLS.IsSelfIssued() && isFileMissing(gossipKey); !isDerived {
			c.GossipKeyFile = cmp.Or(c.GossipKeyFile, gossipKey)
		}
		key := identity.CAFilesIn(o.pkiDir).Key
		if _, err := os.Stat(key); err == nil { // a missing file is not an error: the CA's key may be kept offline
			c.CAKeyFile = cmp.Or(c.CAKeyFile, key)
		}
	}

	c.ListenAddr = cmp.Or(c.ListenAddr, defaultListenAddr)
	if c.GossipAddr == "" {
		next, err := incrementPort(c.ListenAddr)
		if err != nil {
			return usageErrorf("--listen %s: %w", c.ListenAddr, err)
		}
		c.GossipAddr = next
	}

	if err := o.checkLeaseDurations(); err != nil {
		return err
	}
	if c.Coordinator.MaxMemoryBytes == 0 {
		c.Coordinator.MaxMemoryBytes = embedded.DefaultWorkerMemoryLimit()
	}

	c.Coordinator.SlotQuotasByUser = map[string]int{}
	for user, slots := range o.slotQuotasByUser {
		n, _ := strconv.Atoi(slots) // already validated when --quota was parsed
		if user == "*" {
			c.Coordinator.DefaultSlotQuota = n
		} else {
			c.Coordinator.SlotQuotasByUser[user] = n
		}
	}
	return nil
}

// checkLeaseDurations returns an error if --heartbeat is more than a third of --lease, or if --worker-gone is
// set to less than --lease.
func (o *coordinatorOptions) checkLeaseDurations() error {
	c := &o.config.Coordinator
	if c.HeartbeatInterval > c.LeaseDuration/3 {
		return usageErrorf("--heartbeat %s is more than a third of --lease %s: two lost heartbeats would end a lease",
			jobspec.FormatDuration(c.HeartbeatInterval), jobspec.FormatDuration(c.LeaseDuration))
	}
	if c.WorkerReconnectTimeout > 0 && c.WorkerReconnectTimeout < c.LeaseDuration {
		return usageErrorf("--worker-gone %s is less than --lease %s",
			jobspec.FormatDuration(c.WorkerReconnectTimeout), jobspec.FormatDuration(c.LeaseDuration))
	}
	return nil
}

// incrementPort adds 1 to the port of a host:port address. It leaves port 0 unchanged, because 0 means any
// free port.
func incrementPort(address string) (string, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return "", errors.New("expected HOST:PORT, such as 0.0.0.0:7400")
	}

	n, err := strconv.ParseUint(port, 10, 16)
	switch {
	case err != nil:
		return "", errors.New("the port must be a number up to 65535")
	case n == 1<<16-1:
		return "", errors.New("there is no higher port for gossip: set one with --gossip")
	case n > 0:
		n++
	}
	return net.JoinHostPort(host, strconv.FormatUint(n, 10)), nil
}

// runCoordinator starts a coordinator, prints its addresses, and serves until a signal cancels ctx.
func (a *app) runCoordinator(ctx context.Context, o *coordinatorOptions) error {
	logger, flush := a.newQueuedLogger()
	defer flush()
	if err := o.validateAndSetDefaults(); err != nil {
		return err
	}

	o.config.Version = Version
	o.config.Logger = logger
	o.config.OpenStore = storeurl.Open
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(o.config.Coordinator.MaxMemoryBytes)
	}

	s, err := server.New(o.config)
	if err != nil {
		return startupError(ctx, err)
	}

	err = a.printStartupInfo([]startupInfoField{
		{"listen", s.Addr()}, {"gossip", s.GossipAddr()},
		{"metrics", s.TelemetryServer().MetricsAddr()}, {"pprof", s.TelemetryServer().ProfilesAddr()}, {"probe", s.ProbeAddr()},
	})
	if err != nil {
		return failureError(err)
	}
	// Under systemd, this ends the wait of `systemctl start`. Elsewhere it does nothing.
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		logger.Warn("cannot notify systemd that the coordinator has started", "error", err)
	}

	switch err := runWithGracePeriod(ctx, coordinatorStopTimeout, func() error { return s.Run(ctx) }); {
	case errors.Is(err, errBlockedAfterSignal):
		// Exiting now is as safe as a crash. Use the logger for the message, because the logger doesn't block if
		// standard error is stalled.
		logger.Error("the coordinator hangs, and exits without a clean stop", "waited", coordinatorStopTimeout)
		return &exitError{status: exitFailure}
	case err != nil && ctx.Err() == nil:
		return failureError(err)
	}
	return nil
}

// coordinatorStopTimeout is how long a coordinator may take to stop after a signal. It is shorter than
// the 30 seconds after which Kubernetes kills a process.
const coordinatorStopTimeout = 25 * time.Second

// startupInfoField is a named value that a coordinator or a worker prints when it starts, such as its
// address.
type startupInfoField struct{ name, value string }

// printStartupInfo prints each name and its value on one line, so that scripts can read them. With
// --json or --log-format json, it prints one JSON object instead. It omits empty values.
func (a *app) printStartupInfo(values []startupInfoField) error {
	values = slices.DeleteFunc(values, func(v startupInfoField) bool { return v.value == "" })
	if !a.wantsJSON && a.logFormat != "json" {
		for _, v := range values {
			if err := a.printf("%s %s\n", v.name, v.value); err != nil {
				return err
			}
		}
		return nil
	}

	all := make(map[string]string, len(values))
	for _, v := range values {
		all[v.name] = v.value
	}
	return a.printJSONLine(all)
}

package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"syscall"

	"github.com/millrace/millrace/coordinator/server"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/storage/store/storeurl"
)

// withOwnCluster runs a coordinator for as long as the function run does. The coordinator keeps running after ctx ends,
// because draining workers still report to it. Conversely, if the coordinator fails, the context passed to run is
// cancelled.
//
// How the cluster ends determines whether its lock file stays behind to tell clients about a crash; see clusterFolder.
func (a *app) withOwnCluster(ctx context.Context, o *upOptions, logger *slog.Logger, run func(context.Context, poolCluster) error) error {
	folder, unlock, err := lockClusterFolder(o.poolName, a.rawArgs)
	if err != nil {
		return err
	}
	exitState := clusterNotStarted
	defer func() { unlock(exitState) }()

	if err := folder.ensureKeys(o.ownerName()); err != nil {
		return failureError(fmt.Errorf("make the keys in %s: %w", folder.keysDir(), err))
	}
	logger, flush := a.teeLoggerToFile(folder.path(clusterLogFile), logger)
	defer flush()
	s, addrs, err := newUpCoordinator(o, folder, logger)
	if err != nil {
		return startupError(ctx, err)
	}
	if err := folder.saveAddresses(addrs); err != nil {
		return failureError(err)
	}
	client, err := dialCoordinators(addrs.Local, folder.operatorTLSFiles())
	if err != nil {
		return err
	}

	exitState = clusterCrashed // from here on, a panic or an early return counts as a crash
	ctx, endPool := context.WithCancel(ctx)
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	served := make(chan error, 1)
	go func() {
		defer endPool()
		served <- runWithGracePeriod(serving, coordinatorStopTimeout, func() error { return s.Run(serving) })
	}()

	err = run(ctx, poolCluster{
		conn:           &connection{Client: client, server: addrs.Local, tls: folder.operatorTLSFiles()},
		certUserName:   o.ownerName(),
		owner:          o.ownerName(),
		startupMessage: formatClusterUpMessage(o, folder, addrs),
		metricsAddr:    s.TelemetryServer().MetricsAddr(),
		renewCert: func() error {
			return identity.RenewWithCAKeyIfDue(folder.operatorTLSFiles(), identity.CAFilesIn(folder.keysDir()).Key)
		},
	})
	client.Close()

	// Check both conditions before stopping the coordinator, which would make them true.
	crashed := len(served) > 0
	wasStopped := ctx.Err() != nil
	stop()
	switch failure := <-served; {
	case failure != nil && (crashed || errors.Is(failure, errBlockedAfterSignal)):
		return failureError(fmt.Errorf("the coordinator: %w", failure))
	case wasStopped:
		exitState = clusterStopped
	default:
		exitState = clusterNotStarted // the pool failed to start
	}
	return err
}

func formatClusterUpMessage(o *upOptions, folder clusterFolder, addrs clusterAddresses) string {
	text := fmt.Sprintf("The cluster is up at %s, and you are logged in as %s.\n", addrs.Advertised, o.ownerName())
	if *o.client != (clientOptions{insecure: o.client.insecure}) {
		text += "Your settings name a server or keys, which override this login: see millrace config submit.\n"
	} else if !lastLoginTime().IsZero() {
		text += "Your earlier login is kept. It applies with --server, and when you have stopped this command.\n"
	}
	return text + fmt.Sprintf("  state     %s\n  audit     %s\n", folder, folder.path(clusterLogFile))
}

// newUpCoordinator creates the coordinator that `up` runs. It listens on the first ports that are free.
func newUpCoordinator(o *upOptions, folder clusterFolder, logger *slog.Logger) (s *server.Server, addrs clusterAddresses, err error) {
	c := &o.coordinator.config
	hasListen := c.ListenAddr != ""
	o.coordinator.pkiDir = folder.keysDir()
	if err := o.coordinator.validateAndSetDefaults(); err != nil {
		return nil, addrs, err
	}

	c.Version = Version
	c.Logger = logger
	c.OpenStore = storeurl.Open
	// Let workers access the store directly. This exposes nothing new, because workers that share the user's home
	// folder can read the store anyway.
	c.StoreURL = cmp.Or(c.StoreURL, folder.path("store"))
	c.ShareStore = true

	host, port, _ := net.SplitHostPort(c.ListenAddr) // can't fail: the address is already validated
	type portPair struct{ listen, gossip string }
	choices := []portPair{{port, portOf(c.GossipAddr)}}
	if !hasListen || port == "0" {
		// Prefer the ports from the last time that the cluster ran, because workers and other users' logins still use
		// them. As a last resort, take any free ports.
		if last, err := folder.loadAddresses(); err == nil {
			choices = slices.Insert(choices, 0, portPair{portOf(last.Local), last.GossipPort})
		}
		choices = append(choices, portPair{"0", "0"})
	}

	for _, ports := range choices {
		c.ListenAddr = net.JoinHostPort(host, ports.listen)
		c.GossipAddr = net.JoinHostPort(host, ports.gossip)
		if s, err = server.New(*c); !errors.Is(err, syscall.EADDRINUSE) {
			break
		}
	}
	if err != nil {
		return nil, addrs, err
	}

	if host == "" || net.ParseIP(host).IsUnspecified() {
		host = "127.0.0.1"
	}
	machine, _ := os.Hostname()
	return s, clusterAddresses{
		Hostname:   machine,
		Local:      net.JoinHostPort(host, portOf(s.ListenAddr())),
		Advertised: s.Addr(),
		GossipPort: portOf(s.GossipAddr()),
	}, nil
}

// portOf returns the port of HOST:PORT.
func portOf(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return port
}

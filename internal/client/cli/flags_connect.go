package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sameuser"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// This file connects a client command to a coordinator. The address and credentials come from the first of these
// sources that has them:
//
//  1. the flags and settings --server, --pki and --tls-*
//  2. a cluster that the user runs with `millrace up`, or the login that `millrace login` saved (applySavedLogin)
//  3. the default address on this machine, without TLS
//
// gRPC connects lazily, so most connection problems appear at the first request, where wrapRPCError explains them.

// clientOptions are the address of the coordinators, and the credentials to use.
type clientOptions struct {
	server            string
	pkiDir            string
	tls               identity.Files
	insecure          bool
	startedByThisUser bool // set by connect; true if this user started the cluster with `millrace up`
}

// clientFlagNames are the flags of every command that talks to a coordinator.
var clientFlagNames = []string{"server", "pki", "tls-cert", "tls-key", "tls-ca", "insecure"}

func addClientFlags(cmd *cobra.Command) *clientOptions {
	o := &clientOptions{}
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.SortFlags = false
	addServerFlag(f, o)
	addPKIFlag(f, &o.pkiDir)
	addTLSFlags(f, &o.tls)
	f.AddBool(&o.insecure, "insecure", "without TLS, accept a coordinator that another user runs on this machine, and let web --share listen beyond loopback")
	addSecurityFlagCompletions(cmd)
	return o
}

// clientOptionsFromFlags returns the current values of cmd's clientFlagNames.
func clientOptionsFromFlags(cmd *cobra.Command) *clientOptions {
	flag := func(name string) string { return cmd.Flag(name).Value.String() }
	return &clientOptions{
		server:   flag("server"),
		pkiDir:   flag("pki"),
		tls:      identity.Files{Cert: flag("tls-cert"), Key: flag("tls-key"), CA: flag("tls-ca")},
		insecure: flag("insecure") == "true",
	}
}

func addServerFlag(f settings.Flags, o *clientOptions) {
	f.AddString(&o.server, "server", "host:port", "from your login, or "+defaultListenAddr,
		"coordinator addresses, separated by commas; the port defaults to 7400")
}

// connection is an API client, together with its coordinator addresses and its TLS files.
type connection struct {
	*api.Client
	server        string
	tls           identity.Files
	dialOptions   []api.DialOption // the options for opening further connections to these coordinators
	isDefaultAddr bool             // neither a setting nor a login names a server or keys

	jobJournal      *journal.Journal // this machine's journal of the job that the command names, or nil
	journalStoreURL string           // the value of --store, if the journal came from there
}

// isOtherUsersServer reports whether a call has failed because the client and the server belong to different users,
// whichever of them has noticed it. It inspects the text, because gRPC doesn't keep the original error.
func isOtherUsersServer(err error) bool {
	return err != nil && strings.Contains(err.Error(), sameuser.ErrOtherUser.Error())
}

// isOtherUsersJob reports whether the job belongs to another user. The current user is the name in conn's
// certificate. Without TLS, users are not authenticated, and isOtherUsersJob returns false.
func (conn *connection) isOtherUsersJob(job *pb.Job) bool {
	if !conn.tls.IsSet() {
		return false
	}
	cert, err := identity.OpenCertReloader(conn.tls)
	return err != nil || cert.CommonName() != job.GetUser()
}

// connect creates a client for the coordinators in o.server. If the certificate from `millrace login` is due for
// renewal, connect renews it. Otherwise it makes no network call.
func (a *app) connect(ctx context.Context, o *clientOptions) (*connection, error) {
	if o.pkiDir != "" {
		if err := fillTLSPathsFromPKI(o.pkiDir, identity.Operator, &o.tls); err != nil {
			return nil, err
		}
	}
	hasCertificate := o.tls.IsSet() // a login renews itself, and has its own warning if that fails
	if err := a.applySavedLogin(ctx, o); err != nil {
		return nil, err
	}
	server, err := normalizeServerList(cmp.Or(o.server, defaultListenAddr))
	if err != nil {
		return nil, err
	}

	options := []api.DialOption{api.OnWait(func(cause error) { a.warnCoordinatorUnreachable(server, cause) })}
	if o.insecure {
		options = append(options, api.WithInsecure())
	}
	client, err := dialCoordinators(server, o.tls, options...)
	if err != nil {
		return nil, err
	}

	if !o.tls.IsSelfIssued() && (hasCertificate || o.startedByThisUser) {
		a.warnIfCertExpiresSoon(o.tls.Cert)
	}
	return &connection{Client: client, server: server, tls: o.tls, dialOptions: options, isDefaultAddr: o.server == "" && !o.tls.IsSet()}, nil
}

// warnCoordinatorUnreachable tells the user that the command is waiting for the coordinator. It writes to the log,
// because every command has one, and the Python package shows the log's warnings.
func (a *app) warnCoordinatorUnreachable(server string, cause error) {
	logger := a.newLogger(a.stderr)
	if bar := a.progressBar.Load(); bar != nil {
		logger = a.newLogger(bar)
	}
	reason, _, _ := strings.Cut(transportErrorMessage(cause), "\n") // a proxy's error page may follow
	logger.Warn("waiting for the coordinator", "server", server, "error", reason)
}

// warnIfCertExpiresSoon warns if the caller's certificate expires soon. A command may connect many times, but warns
// only once.
func (a *app) warnIfCertExpiresSoon(certFile string) {
	end, soon := identity.ExpiresSoon(certFile)
	if !soon || a.minLogLevel > slog.LevelWarn {
		return
	}
	a.certExpiryWarningOnce.Do(func() {
		fmt.Fprintf(a.stderr, "warning: your certificate %s expires at %s UTC. To renew it, repeat the millrace admin certs command that created it.\n",
			certFile, end.UTC().Format(time.DateTime))
	})
}

// dialCoordinators creates a client for a comma-separated list of coordinators.
func dialCoordinators(server string, files identity.Files, more ...api.DialOption) (*api.Client, error) {
	options := []api.DialOption{api.WithGRPC(grpc.WithUserAgent("millrace/" + Version))}
	if files.IsSet() {
		option, err := tlsDialOption(files)
		if err != nil {
			return nil, usageErrorf("%w", err)
		}
		options = append(options, option)
	}

	client, err := api.Dial(server, append(options, more...)...)
	if err != nil {
		return nil, usageErrorf("%w", err)
	}
	return client, nil
}

// tlsDialOption returns the option for mutual TLS. Each new connection uses the latest certificate.
func tlsDialOption(files identity.Files) (api.DialOption, error) {
	if !files.IsSelfIssued() {
		return api.WithTLS(api.TLSFiles{Cert: files.Cert, Key: files.Key, CA: files.CA}), files.Check()
	}

	reloader, err := identity.OpenCertReloader(files)
	if err != nil {
		return api.DialOption{}, err
	}
	return api.WithGRPC(grpc.WithTransportCredentials(reloader.ClientCredentials(identity.Coordinator))), nil
}

// normalizeServerList checks the addresses in --server, and adds missing ports.
func normalizeServerList(list string) (string, error) {
	servers := strings.Split(list, ",")
	for i, one := range servers {
		address, err := normalizeServerAddress(strings.TrimSpace(one))
		if err != nil {
			return "", usageErrorf("--server %q: %w", list, err)
		}
		servers[i] = address
	}
	return strings.Join(servers, ","), nil
}

// normalizeServerAddress checks one address, and returns it as HOST:PORT.
func normalizeServerAddress(text string) (string, error) {
	host, port, err := net.SplitHostPort(text)
	if err != nil {
		_, port, _ = net.SplitHostPort(defaultListenAddr)
		host = strings.TrimSuffix(strings.TrimPrefix(text, "["), "]")
		if strings.Contains(host, ":") && net.ParseIP(host) == nil {
			return "", errors.New("expected HOST:PORT, such as coordinator.example:7400")
		}
	}

	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 || host == "" || strings.ContainsAny(host, "/ ") {
		return "", errors.New("expected HOST:PORT, such as coordinator.example:7400")
	}
	return net.JoinHostPort(host, port), nil
}

var errCoordinatorUnreachable = errors.New("no coordinator answers")

// wrapRPCError adds an exit status to the error from a coordinator request. If no coordinator answered,
// wrapRPCError also adds advice on starting one or setting --server.
func (conn *connection) wrapRPCError(ctx context.Context, err error) error {
	if status, ok := signalExitStatus(ctx); ok {
		return &exitError{status, context.Cause(ctx)}
	}

	// gRPC keeps only the text of a transport error, so several of these cases have to match it.
	switch text := err.Error(); {
	case isLocalRun(conn.jobJournal) && api.CodeOf(err) == api.Unavailable:
		return failureError(fmt.Errorf("the job's process has ended: millrace get %s shows its last saved progress", conn.jobJournal.GetJob().GetId()))
	case strings.Contains(text, "unknown service millrace."):
		return failureError(fmt.Errorf("the server at %s is not a coordinator (%w)", conn.server, err))
	case isOtherUsersServer(err) && api.CodeOf(err) == api.Unavailable:
		return failureError(fmt.Errorf("%s\nOtherwise, start your own cluster with millrace up, use millrace login, or set another --server",
			transportErrorMessage(err)))
	case strings.Contains(text, "certificate signed by unknown authority"):
		return failureError(fmt.Errorf("another authority has signed the certificate of the server at %s: check --tls-ca, --pki or your login, and the address (%s)",
			conn.server, transportErrorMessage(err)))
	case strings.Contains(text, "error reading server preface"):
		return failureError(fmt.Errorf("the server at %s does not speak gRPC: it may be a gossip port, or require TLS (%s)",
			conn.server, transportErrorMessage(err)))
	}

	if e := api.AsError(err); e.Code == api.Unavailable && !e.Answered {
		err = fmt.Errorf(
			"%w at %s: %s\nStart one with millrace coordinator or millrace up, or set the address with --server or MILLRACE_SERVER",
			errCoordinatorUnreachable, conn.server, transportErrorMessage(err))
	}
	if api.CodeOf(err) == api.Invalid {
		return &exitError{exitUsage, err}
	}
	return failureError(err)
}

// transportErrorMessage returns the message of a connection error, without gRPC's wrapping.
func transportErrorMessage(err error) string {
	_, text, found := strings.Cut(err.Error(), `desc = "transport: `)
	if !found {
		return err.Error()
	}
	// A remark about the proxy may follow the closing quote.
	if end := strings.LastIndex(text, `"`); end >= 0 {
		text = text[:end] + text[end+1:]
	}
	return strings.TrimPrefix(text, "Error while dialing: ")
}

// withConnection connects to a coordinator, calls the given function, and closes the connection.
func (a *app) withConnection(ctx context.Context, o *clientOptions, do func(*connection) error) error {
	conn, err := a.connect(ctx, o)
	if err != nil {
		return err
	}
	defer conn.Close()
	return do(conn)
}

// asClusterCommand turns cmd into a command that talks to a coordinator, and returns cmd. It adds the
// clientFlagNames. When cmd runs, it connects and then calls the given function.
func (a *app) asClusterCommand(cmd *cobra.Command, do func(ctx context.Context, conn *connection, args []string) error) *cobra.Command {
	o := addClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return a.withConnection(cmd.Context(), o, func(conn *connection) error { return do(cmd.Context(), conn, args) })
	}
	return cmd
}

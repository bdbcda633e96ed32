package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/login"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/storage/store"
)

func (a *app) loginCommand() *cobra.Command {
	o := &clientOptions{}
	cmd := &cobra.Command{
		Use: "login token", Short: "Log in to a cluster with a token",
		Long: `Exchange a token for a certificate. The certificate is kept in
$XDG_STATE_HOME/millrace and renews itself when you use it. All commands then
connect to this cluster with the certificate, unless you override that with
--pki, --tls-cert or --server.

The argument is the token, or a file that holds it. The token includes the
coordinators' addresses; specify --server if you reach them at a different
address.`,
		Example: `  millrace login anna.token
  millrace login mr1-MIID… --server coordinator.example`,
		Args: requireOneArg("missing the token: an operator can create one with millrace admin token create"),
	}
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.SortFlags = false
	addServerFlag(f, o)
	cmd.RunE = func(cmd *cobra.Command, args []string) error { return a.login(cmd.Context(), o, args[0]) }
	return cmd
}

func (a *app) logoutCommand() *cobra.Command {
	return &cobra.Command{
		Use: "logout", Short: "Log out and delete the saved certificate", Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			dir, err := login.Folder()
			if err != nil {
				return failureError(err)
			}
			if err := os.RemoveAll(dir); err != nil {
				return failureError(err)
			}
			if err := durable.SyncParent(dir); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return failureError(err)
			}
			return nil
		},
	}
}

// login exchanges a token for a certificate, and saves the certificate for later commands. It writes
// to a temporary folder first, so that a failed attempt leaves the previous login intact.
func (a *app) login(ctx context.Context, o *clientOptions, arg string) error {
	text, err := readToken(arg)
	if err != nil {
		return err
	}
	token, err := identity.ParseToken(text)
	if err != nil {
		return usageErrorf("%w", err)
	}
	if err := token.RequireGrantsRole(identity.Client, identity.Operator); err != nil {
		return usageErrorf("%w", err)
	}
	server, err := normalizeServerList(cmp.Or(o.server, strings.Join(token.Addresses().Servers, ","), defaultListenAddr))
	if err != nil {
		return err
	}

	dir, err := login.Folder()
	if err != nil {
		return failureError(err)
	}
	if _, err := store.MakeStateFolder(); err != nil {
		return failureError(err)
	}
	staging, err := os.MkdirTemp(filepath.Dir(dir), "login-")
	if err != nil {
		return failureError(err)
	}
	defer os.RemoveAll(staging)
	certStore, err := identity.OpenCertStore(staging, token)
	if err != nil {
		return failureError(err)
	}

	if err := a.renewCertIfDue(ctx, certStore, server); err != nil {
		return err
	}
	if err := commitStagedLogin(staging, dir, server); err != nil {
		return failureError(err)
	}

	if a.wantsJSON {
		return a.printJSON(map[string]string{"server": server, "name": token.Name()})
	}
	return a.printf("Logged in at %s as %s\n", server, token.Name())
}

// commitStagedLogin adds the coordinators' addresses to the login in the staging folder, and moves that folder to dir.
func commitStagedLogin(staging, dir, server string) error {
	if err := durable.WriteFile(filepath.Join(staging, login.ServerFile), []byte(server+"\n"), 0o600, durable.FailIfExists); err != nil {
		return err
	}
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	if err := os.Rename(staging, dir); err != nil {
		return err
	}
	return durable.SyncParent(dir)
}

// haveCommonAddress reports whether two comma-separated lists of addresses have an address in common.
func haveCommonAddress(a, b string) bool {
	known := strings.Split(b, ",")
	return slices.ContainsFunc(strings.Split(a, ","), func(server string) bool { return slices.Contains(known, server) })
}

// renewCertIfDue asks a coordinator for a new certificate, and saves it. It does nothing if the current
// certificate is not yet due for renewal.
func (a *app) renewCertIfDue(ctx context.Context, certStore *identity.CertStore, server string) error {
	err := certStore.RenewIfDue(ctx, "", a.newLogger(a.stderr), func() (identity.CoordinatorConn, error) {
		client, err := dialCoordinators(server, certStore.TLSFiles())
		if err != nil {
			return nil, err
		}
		return closableConn{client.Conn(), client}, nil
	})
	if err != nil {
		return (&connection{server: server}).wrapRPCError(ctx, err)
	}
	return nil
}

// closableConn adds a Close method to the gRPC connection of an api.Client. Close closes the client.
type closableConn struct {
	grpc.ClientConnInterface
	io.Closer
}

// applySavedLogin copies the saved certificate and coordinator addresses from `millrace login` into the client options.
// If the user runs a cluster with `millrace up`, it uses that cluster's certificate and address instead. It does
// nothing if the options already have a certificate. It also ignores the login if --server is a loopback address
// that the login doesn't list, because such a server probably belongs to another cluster.
func (a *app) applySavedLogin(ctx context.Context, o *clientOptions) error {
	dir, err := login.Folder()
	if err != nil || o.tls.IsSet() {
		return nil // the user has no home folder to hold a login, or o already has a certificate
	}

	folder, ownServer, err := findOwnCluster(o.server)
	if err != nil {
		return err
	}
	if folder != "" {
		o.server = ownServer
		o.tls = folder.operatorTLSFiles()
		o.startedByThisUser = true
		return nil
	}

	savedServers, err := login.ReadServers(dir)
	if errors.Is(err, login.ErrNotFound) {
		return nil
	}
	if err != nil {
		return failureError(err)
	}
	certStore, err := identity.OpenCertStore(dir, nil)
	if err != nil {
		return failureError(err)
	}

	o.server = cmp.Or(o.server, savedServers)
	servers, err := normalizeServerList(o.server)
	if err != nil {
		return err
	}
	if isOtherCluster := identity.IsLoopbackAddress(servers) && !haveCommonAddress(servers, savedServers); isOtherCluster {
		return nil
	}

	if err := a.renewCertIfDue(ctx, certStore, servers); err != nil {
		return failureError(fmt.Errorf("the login at %s: %w\nAsk an operator for a new token, then run millrace login", savedServers, err))
	}
	o.tls = certStore.TLSFiles()
	return nil
}

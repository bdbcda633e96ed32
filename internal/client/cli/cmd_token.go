package cli

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// The default lifetime of a token, and the maximum size of a token file in bytes.
const (
	defaultTokenValidity = time.Hour
	maxTokenFileBytes    = 64 << 10
)

func (a *app) tokenCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "token", Short: "Create tokens that let workers and people join",
		Long: "Create tokens that let workers and people join. To revoke one, use millrace\nadmin ban.",
		Args: rejectUnknownSubcommand,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(a.tokenCreateCommand())
	return cmd
}

type tokenOptions struct {
	credentialOptions
	client               *clientOptions
	caDir, gossipKeyFile string
}

func (a *app) tokenCreateCommand() *cobra.Command {
	o := &tokenOptions{credentialOptions: credentialOptions{validity: defaultTokenValidity}}
	cmd := &cobra.Command{
		Use: "create", Short: "Create a token and print it",
		Long: `Print a token: a line of text that is exchanged for a certificate. Workers pass
it to --token, and people pass it to millrace login. A coordinator signs the
token and adds the coordinators' addresses and its own host name. You must be
logged in as an operator, or name the key folder with --pki.

Treat a token like a password. It can be used any number of times until it
expires, and a token for workers includes the gossip keys.`,
		Example: `  millrace admin token create --pki pki --role worker
  millrace admin token create --role client --name anna --group data`,
		Args: cobra.NoArgs,
	}

	f := settings.Flags{FlagSet: cmd.Flags()}
	o.addFlags(cmd, "the person's `name`; for workers, the token's name", "how long the token is valid (default 1h)")
	o.client = addClientFlags(cmd)
	f.AddString(&o.caDir, "ca", "folder", "", "sign without a coordinator, with ca.key in this folder; the token then contains no coordinator addresses")
	f.AddString(&o.gossipKeyFile, "gossip-key-file", "file", "the gossip key of the --ca folder", "with --ca, give workers the keys in this file")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return a.createToken(cmd.Context(), o) }
	return cmd
}

// tokenJSON is the JSON output of `admin token create`.
type tokenJSON struct {
	Name      string    `json:"name"`
	Token     string    `json:"token"`
	ExpiresAt time.Time `json:"expires"`
}

// createToken signs a token and prints it. A token for workers needs no --name, and then gets a random one.
func (a *app) createToken(ctx context.Context, o *tokenOptions) error {
	isWorker := slices.Contains(o.roles, identity.Worker)
	isNamed := o.name != ""
	switch {
	case len(o.roles) == 0:
		return usageErrorf("--role is missing: use one or more of worker, client, operator")
	case o.name == "" && len(o.roles) == 1 && isWorker:
		o.name = "token-" + strings.ToLower(rand.Text()[:8])
	case o.name == "":
		return usageErrorf("--name is missing: give the name of the person who will use the token")
	}

	token, err := a.signToken(ctx, o)
	if err != nil {
		return err
	}

	if parsed, err := identity.ParseToken(token); err == nil && hasOnlyLoopbackIPs(parsed.Addresses().Servers) {
		fmt.Fprintf(a.stderr, loopbackTokenWarning, strings.Join(parsed.Addresses().Servers, ", "))
	}

	// Restrict the permissions of standard output. If it is redirected to a file, other users might otherwise read
	// the token.
	fileperm.RestrictToOwner(a.stdout)
	if a.wantsJSON {
		return a.printJSON(tokenJSON{o.name, token, time.Now().Add(o.validity).UTC().Truncate(time.Second)})
	}
	if !isNamed {
		fmt.Fprintf(a.stderr, "To revoke this token and its workers, run: millrace admin ban %s\n", o.name)
	}
	return a.printf("%s\n", token)
}

const loopbackTokenWarning = "warning: the token's IP addresses are all loopback addresses (%s), " +
	"which other machines can't reach. To admit other machines, restart the coordinator once its network is up, " +
	"or with --listen and --advertise set to an address that they can reach, and create a new token.\n"

// hasOnlyLoopbackIPs reports whether a list of HOST:PORT contains a loopback address, and no other IP address.
func hasOnlyLoopbackIPs(addresses []string) bool {
	isOtherIP := func(address string) bool {
		_, err := netip.ParseAddrPort(address)
		return err == nil && !identity.IsLoopbackAddress(address)
	}
	return slices.ContainsFunc(addresses, identity.IsLoopbackAddress) && !slices.ContainsFunc(addresses, isOtherIP)
}

// signToken asks a coordinator to sign a new token. With --ca FOLDER, it signs the token locally
// instead, using the certificate authority's key in FOLDER.
func (a *app) signToken(ctx context.Context, o *tokenOptions) (token string, err error) {
	if o.caDir != "" {
		spec := identity.TokenSpec{Name: o.name, Roles: o.roles, Groups: o.groups, Validity: o.validity}
		spec.GossipKeys, err = o.readGossipKeys()
		if err != nil {
			return "", failureError(err)
		}
		token, err = identity.NewToken(identity.CAFilesIn(o.caDir), spec)
		if err != nil {
			return "", failureError(err)
		}
		return token, nil
	}

	request := &pb.CreateTokenRequest{Name: o.name, Groups: o.groups, Valid: durationpb.New(o.validity)}
	for _, role := range o.roles {
		request.Roles = append(request.Roles, string(role))
	}
	err = a.withConnection(ctx, o.client, func(conn *connection) error {
		if token, err = conn.CreateToken(ctx, request); err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		return nil
	})
	return token, err
}

// readGossipKeys reads the gossip encryption keys to include in a worker's token. If --gossip-key-file is not set and
// the --ca folder has no gossip.key, it returns the key that a coordinator would derive from that folder, or else nil.
func (o *tokenOptions) readGossipKeys() ([]byte, error) {
	if o.gossipKeyFile != "" {
		return os.ReadFile(o.gossipKeyFile)
	}
	keys, err := os.ReadFile(filepath.Join(o.caDir, "gossip.key"))
	if !errors.Is(err, fs.ErrNotExist) {
		return keys, err
	}
	if mustSelfIssue(o.caDir, identity.Coordinator) {
		return identity.DeriveKey(identity.CAFilesIn(o.caDir), identity.GossipKey)
	}
	return nil, nil
}

// readToken returns the token for a command-line argument. The argument is either the token itself or the path of
// a token file. A file is safer, because other users can see the command line with ps. If the argument is empty,
// so is the token.
func readToken(arg string) (string, error) {
	if token := strings.TrimSpace(arg); arg == "" || strings.HasPrefix(token, identity.TokenPrefix) {
		return token, nil
	}

	file, err := os.Open(arg)
	if err != nil {
		// Keep the argument out of the message, because it may be a secret token with a typo.
		return "", usageErrorf("expected a token, which begins with %s, or a file that holds one: %w", identity.TokenPrefix, errors.Unwrap(err))
	}
	defer file.Close()

	text, err := io.ReadAll(io.LimitReader(file, maxTokenFileBytes+1))
	if err != nil {
		return "", usageErrorf("read the token: %w", err)
	}
	if len(text) > maxTokenFileBytes {
		return "", usageErrorf("%s is too large for a token", arg)
	}
	return strings.TrimSpace(string(text)), nil
}

package cli

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/cluster/identity"
)

func (a *app) banCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "ban NAME", Short: "Lock a person, a worker or a token out of the cluster",
		Long: `Lock a person, a worker or a token out of the cluster by name. All coordinators
close that name's connections and refuse its certificates and tokens, until
millrace admin unban lifts the ban. A banned person's jobs keep running unless
you add --cancel. Workers end the processes that --keep-warm has left behind.

NAME is the name in a certificate or token. You can also pass the token itself,
or a token file such as ./anna.token. Banning a token also bans every worker
that joined with it. Only operators can ban.`,
		Example: "  millrace admin ban anna --cancel\n  millrace admin ban rack7-3\n  millrace admin ban --list",
	}

	cancel := cmd.Flags().Bool("cancel", false, "also cancel the person's unfinished jobs")
	listing := cmd.Flags().Bool("list", false, "print the banned names")
	cmd.MarkFlagsMutuallyExclusive("cancel", "list")
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if *listing {
			return cobra.NoArgs(cmd, args)
		}
		return requireOneArg("which name? millrace list shows people, millrace workers shows workers")(cmd, args)
	}

	return a.asClusterCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		if *listing {
			return a.listBans(ctx, conn)
		}
		name, err := parseBanTarget(args[0])
		if err != nil {
			return err
		}
		return a.banName(ctx, conn, name, *cancel)
	})
}

// parseBanTarget returns the name in a token or in a token's file. It returns any other argument unchanged. Only the
// argument's form says whether it is a file, so that a file named like a person can't redirect a ban.
func parseBanTarget(arg string) (string, error) {
	isToken := strings.HasPrefix(arg, identity.TokenPrefix) && len(arg) > maxUserNameBytes // too long to be a name
	isFile := strings.Contains(arg, "/") || strings.HasSuffix(arg, ".token")
	if !isToken && !isFile {
		return arg, nil
	}

	text, err := readToken(arg)
	if err != nil {
		return "", err
	}
	token, err := identity.ParseToken(text)
	if err != nil {
		return "", usageErrorf("%w", err)
	}
	return token.Name(), nil
}

// banName bans a name and prints the result. If cancelJobs is set, it then cancels that user's unfinished jobs.
func (a *app) banName(ctx context.Context, conn *connection, name string, cancelJobs bool) error {
	closed, err := conn.Ban(ctx, name)
	if err != nil {
		return conn.wrapRPCError(ctx, err)
	}

	if a.wantsJSON {
		err = a.printJSONLine(&pb.BanResponse{Closed: uint32(closed)})
	} else {
		err = a.printf("%s is banned; %s closed\n", name, view.FormatCount(int64(closed), "connection", "connections"))
	}
	if err != nil || !cancelJobs {
		return err
	}
	return a.cancelUnfinishedJobs(ctx, conn, name, name+" is banned")
}

func (a *app) listBans(ctx context.Context, conn *connection) error {
	names, err := conn.Bans(ctx)
	if err != nil {
		return conn.wrapRPCError(ctx, err)
	}

	if a.wantsJSON {
		return a.printJSON(&pb.ListBansResponse{Names: names})
	}
	for _, name := range names {
		if err := a.printf("%s\n", view.Sanitize(name)); err != nil {
			return err
		}
	}
	return nil
}

func (a *app) unbanCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "unban NAME", Short: "Lift a ban",
		Long: `Lift a ban. All certificates issued to the name, including any stolen copies,
work again until they expire. If credentials were stolen, keep the ban and give
the owner a token with another name.`,
		Example: "  millrace admin unban anna",
		Args:    requireOneArg("which name? millrace admin ban --list shows the banned names"),
	}

	return a.asClusterCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		name, err := parseBanTarget(args[0])
		if err != nil {
			return err
		}
		if err := conn.Unban(ctx, name); err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		if a.wantsJSON {
			return a.printJSONLine(&pb.BanResponse{})
		}
		return a.printf("%s is no longer banned\n", name)
	})
}

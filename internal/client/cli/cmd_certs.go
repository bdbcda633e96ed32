package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// The default lifetime of a certificate, and the minimum lifetime of a certificate authority.
const (
	defaultValidity   = 365 * 24 * time.Hour
	authorityValidity = 10 * defaultValidity
)

// ownerOptions are the flags that say who a new certificate or token is for, and how long it is
// valid.
type ownerOptions struct {
	name   string
	roles  []identity.Role
	groups []string
	valid  time.Duration
}

func (o *ownerOptions) addFlags(cmd *cobra.Command, name, valid string) {
	flags := cmd.Flags()
	flags.StringVar(&o.name, "name", "", name)
	flags.Var(settings.Repeatable(settings.Func("name", o.addRole)), "role", "the roles to grant (repeatable): "+strings.Join(roleNames(), ", "))
	flags.StringArrayVar(&o.groups, "group", nil, "a `group` whose members share their jobs (repeatable)")
	flags.Var(settings.Func("time", func(s string) (err error) {
		o.valid, err = settings.Time(time.Second)(s)
		return err
	}), "valid", valid)
	complete(cmd, "role", roleNames()...)
}

type certsOptions struct {
	ownerOptions
	hosts []string
}

func (a *app) certsCommand() *cobra.Command {
	o := &certsOptions{ownerOptions: ownerOptions{valid: defaultValidity}}
	cmd := &cobra.Command{
		Use: "certs folder", Short: "Create or renew the keys of a cluster",
		Long: `Create the keys of a cluster in a folder: a certificate authority, a certificate
for each role, and the keys for gossip and leases. Pass the folder to the
coordinator with --pki. Use --name to create an additional certificate.

To renew certificates, repeat the command that created them. Certificates that
have expired or are in the last third of their lifetime are renewed for the time
given by --valid. The authority, all keys and the other certificates stay the
same.

A certificate contains a name, roles and groups. The name identifies the user,
who owns the jobs submitted with the certificate. The role decides what is
permitted: a worker can't submit jobs, a client can't lease batches, and a
monitor can only read metrics. Members of a group share their jobs. Servers are
recognized by role, not by host name.

You can also use your own certificate authority. In that case, the name is the
common name (CN), and roles are organizational units (OU) such as
millrace:worker.`,
		Example: `  millrace admin certs pki
  millrace admin certs pki --name anna --role client --group data
  millrace admin certs pki --name rack7-3 --role worker --valid 30d`,
		Args: exactlyOne("missing the folder for the keys"),
	}
	flags := cmd.Flags()
	flags.SortFlags = false
	o.addFlags(cmd, "make one certificate with this `name`", "how long certificates are valid (default 365d)")
	flags.StringArrayVar(&o.hosts, "host", nil, "add a host name or `address`, for clients that verify it")
	cmd.RunE = func(_ *cobra.Command, args []string) error { return a.certs(args[0], o) }
	return cmd
}

// roleNames returns the roles that a certificate can have.
func roleNames() []string {
	var names []string
	for _, role := range mtls.Roles() {
		names = append(names, string(role))
	}
	return names
}

func (o *ownerOptions) addRole(name string) error {
	if !slices.Contains(roleNames(), name) {
		return fmt.Errorf("expected one of %s", strings.Join(roleNames(), ", "))
	}
	o.roles = append(o.roles, identity.Role(name))
	return nil
}

func (o *certsOptions) check() error {
	if (o.name == "") != (len(o.roles) == 0) {
		return usage("--name and --role must be used together")
	}
	return nil
}

// madeJSON is the output of `admin certs --json`: the key folder, and the files that were created or renewed in it.
type madeJSON struct {
	Folder  string   `json:"folder"`
	Made    []string `json:"made"`
	Renewed []string `json:"renewed"`
}

func (a *app) certs(folder string, o *certsOptions) error {
	if err := o.check(); err != nil {
		return err
	}
	if err := durable.MkdirAll(folder, 0o700); err != nil {
		return failed(err)
	}
	// Check that the folder is private. Skip the check for root, who also manages key folders that belong to
	// services.
	if _, err := private.Stat(folder); err != nil && os.Geteuid() != 0 {
		return usage("%w: name a new folder for the keys", err)
	}
	m := &keyMaker{folder: folder, options: o, made: []string{}, renewed: []string{}}
	m.authority()
	if o.name != "" {
		m.certificate(o.name, o.roles...)
	} else {
		for _, role := range mtls.Roles() {
			m.certificate(string(role), role)
		}
		m.key("gossip.key")
		m.key("lease.key")
	}
	if err := errors.Join(m.renewErr, m.err); err != nil {
		if len(m.renewed) > 0 {
			fmt.Fprint(a.stderr, m.line("Renewed", m.renewed))
		}
		return failed(err)
	}
	if a.json {
		return a.printJSON(madeJSON{folder, m.made, m.renewed})
	}
	if len(m.renewed) > 0 {
		return a.print("%s\nRunning processes reload these files. If you copied them elsewhere, copy them again.\n", m.text())
	}
	return a.print("%s%s", m.text(), nextSteps(folder, o.name))
}

// keyMaker creates the keys and certificates that a folder doesn't have yet, and renews the certificates that are
// due. It stops at the first file that it can't create, and keeps that error in the err field.
type keyMaker struct {
	folder  string
	options *certsOptions
	made    []string
	err     error

	renewed  []string
	renewErr error // kept apart from err, so that one failed renewal doesn't prevent the others
}

// missing reports whether the named file is absent from the folder. After any error it returns false,
// so that no more files are created.
func (m *keyMaker) missing(name string) bool {
	if m.err != nil {
		return false
	}
	_, err := os.Lstat(filepath.Join(m.folder, name))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.err = err
	}
	return errors.Is(err, fs.ErrNotExist)
}

func (m *keyMaker) authority() {
	if m.missing("ca.crt") {
		m.err = identity.CreateCA(m.folder, max(authorityValidity, 2*m.options.valid))
		m.made = append(m.made, "ca.crt", "ca.key")
	}
}

func (m *keyMaker) certificate(name string, roles ...identity.Role) {
	if !m.missing(name + ".crt") {
		m.renew(name, roles)
		m.checkExisting(name)
		return
	}
	_, m.err = identity.IssueCertificate(m.folder, name, roles, m.hosts(name, roles), m.options.valid, m.options.groups...)
	m.made = append(m.made, name+".crt", name+".key")
}

func (m *keyMaker) renew(name string, roles []identity.Role) {
	if m.err != nil {
		return
	}
	renewed, err := identity.ReissueIfDue(m.folder, name, roles, m.options.valid, m.options.groups...)
	if err != nil {
		m.renewErr = errors.Join(m.renewErr, fmt.Errorf("cannot renew %s.crt: %w", name, err))
	} else if renewed {
		m.renewed = append(m.renewed, name+".crt")
	}
}

// checkExisting sets m.err if the certificate with the given name is unusable. It does nothing if the user didn't
// give --name.
func (m *keyMaker) checkExisting(name string) {
	if m.err != nil || m.renewErr != nil || m.options.name == "" {
		return
	}
	if _, err := identity.OpenCertReloader(mtls.FilesIn(m.folder, name)); err != nil {
		m.err = fmt.Errorf("%w\nThe existing certificate is unusable. Move it and its key away, then run the command again", err)
	}
}

// hosts returns the host names to put in a certificate. They always include the values of --host. For a
// coordinator or a worker, they also include the certificate's name, the loopback addresses and this machine's
// host name. Millrace doesn't verify the host names in certificates, but other TLS clients do.
func (m *keyMaker) hosts(name string, roles []identity.Role) []string {
	if !slices.Contains(roles, identity.Coordinator) && !slices.Contains(roles, identity.Worker) {
		return m.options.hosts
	}
	hosts := append(slices.Clone(m.options.hosts), name, "localhost", "127.0.0.1", "::1")
	if host, err := os.Hostname(); err == nil && !slices.Contains(hosts, host) {
		hosts = append(hosts, host)
	}
	return hosts
}

func (m *keyMaker) key(name string) {
	if m.missing(name) {
		m.err = durable.WriteFile(filepath.Join(m.folder, name), []byte(gossip.NewKey()+"\n"), 0o600, durable.Refuse)
		m.made = append(m.made, name)
	}
}

// text lists the files that were created or renewed.
func (m *keyMaker) text() string {
	if len(m.made)+len(m.renewed) == 0 {
		return "All files already exist: nothing was created or due for renewal.\n"
	}
	return m.line("Created", m.made) + m.line("Renewed", m.renewed)
}

func (m *keyMaker) line(verb string, files []string) string {
	if len(files) == 0 {
		return ""
	}
	return fmt.Sprintf("%s in %s: %s\n", verb, m.folder, strings.Join(files, ", "))
}

// nextSteps returns instructions for using the files that `admin certs` created. The second argument is the
// value of --name, and may be empty.
func nextSteps(folder, name string) string {
	if name != "" {
		f := mtls.FilesIn(folder, name)
		return fmt.Sprintf("\nUse it with:\n  --tls-cert %s --tls-key %s --tls-ca %s\n", f.Cert, f.Key, f.CA)
	}
	return fmt.Sprintf(`
Start a coordinator:
  millrace coordinator --pki %[1]s

Create a token for workers, and use it on their machines:
  millrace admin token create --pki %[1]s --role worker
  millrace worker --token TOKEN

Create a token for each person:
  millrace admin token create --pki %[1]s --role client --name NAME
  millrace login TOKEN

Copy %[1]s only to coordinators: its keys give full control of the cluster.
`, folder)
}

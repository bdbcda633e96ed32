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
	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// This file implements `millrace admin certs`, which maintains a cluster's key folder. The folder contains a
// certificate authority (ca.crt and ca.key), a certificate and key for each role or name, and the symmetric keys for
// gossip and leases. The command is idempotent: it creates the files that are missing, and renews the certificates that
// are due.

// The default lifetime of a certificate, and the minimum lifetime of a certificate authority.
const (
	defaultCertValidity = 365 * 24 * time.Hour
	minCAValidity       = 10 * defaultCertValidity
)

// credentialOptions are the flags that say who a new certificate or token is for, and how long it is
// valid.
type credentialOptions struct {
	name     string
	roles    []identity.Role
	groups   []string
	validity time.Duration
}

func (o *credentialOptions) addFlags(cmd *cobra.Command, nameHelp, validityHelp string) {
	flags := cmd.Flags()
	flags.StringVar(&o.name, "name", "", nameHelp)
	flags.Var(settings.MarkRepeatable(settings.FuncValue("name", o.addRole)), "role",
		"the roles to grant (repeatable): "+strings.Join(roleNames(), ", "))
	flags.StringArrayVar(&o.groups, "group", nil, "a `group` whose members share their jobs (repeatable)")
	flags.Var(settings.FuncValue("time", func(s string) (err error) {
		o.validity, err = settings.DurationParser(time.Second)(s)
		return err
	}), "valid", validityHelp)
	addFlagCompletions(cmd, "role", roleNames()...)
}

type certsOptions struct {
	credentialOptions
	hosts []string
}

func (a *app) certsCommand() *cobra.Command {
	o := &certsOptions{credentialOptions: credentialOptions{validity: defaultCertValidity}}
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
		Args: requireOneArg("missing the folder for the keys"),
	}

	flags := cmd.Flags()
	flags.SortFlags = false
	o.addFlags(cmd, "make one certificate with this `name`", "how long certificates are valid (default 365d)")
	flags.StringArrayVar(&o.hosts, "host", nil, "add a host name or `address`, for clients that verify it")
	cmd.RunE = func(_ *cobra.Command, args []string) error { return a.createOrRenewCerts(args[0], o) }
	return cmd
}

// roleNames returns the roles that a certificate can have.
func roleNames() []string {
	var names []string
	for _, role := range mtls.RegularRoles() {
		names = append(names, string(role))
	}
	return names
}

func (o *credentialOptions) addRole(name string) error {
	if !slices.Contains(roleNames(), name) {
		return fmt.Errorf("expected one of %s", strings.Join(roleNames(), ", "))
	}
	o.roles = append(o.roles, identity.Role(name))
	return nil
}

func (o *certsOptions) validate() error {
	if (o.name == "") != (len(o.roles) == 0) {
		return usageErrorf("--name and --role must be used together")
	}
	return nil
}

// certsResultJSON is the output of `admin certs --json`: the key folder, and the files that were created or renewed in
// it.
type certsResultJSON struct {
	Folder       string   `json:"folder"`
	CreatedFiles []string `json:"made"`
	RenewedFiles []string `json:"renewed"`
}

func (a *app) createOrRenewCerts(folder string, o *certsOptions) error {
	if err := o.validate(); err != nil {
		return err
	}

	if err := durable.MkdirAll(folder, 0o700); err != nil {
		return failureError(err)
	}
	// Check that the folder is private. Skip the check for root, who also manages key folders that belong to
	// services.
	if _, err := fileperm.StatOwned(folder); err != nil && os.Geteuid() != 0 {
		return usageErrorf("%w: name a new folder for the keys", err)
	}

	builder := &keyFolderBuilder{folder: folder, options: o, createdFiles: []string{}, renewedFiles: []string{}}
	builder.ensureCA()
	if o.name != "" {
		builder.ensureCertificate(o.name, o.roles...)
	} else {
		for _, role := range mtls.RegularRoles() {
			builder.ensureCertificate(string(role), role)
		}
		builder.ensureSymmetricKey("gossip.key")
		builder.ensureSymmetricKey("lease.key")
	}
	if err := errors.Join(builder.renewErr, builder.err); err != nil {
		if len(builder.renewedFiles) > 0 {
			fmt.Fprint(a.stderr, builder.formatFileList("Renewed", builder.renewedFiles))
		}
		return failureError(err)
	}

	if a.wantsJSON {
		return a.printJSON(certsResultJSON{folder, builder.createdFiles, builder.renewedFiles})
	}
	if len(builder.renewedFiles) > 0 {
		return a.printf("%s\nRunning processes reload these files. If you copied them elsewhere, copy them again.\n",
			builder.formatSummary())
	}
	return a.printf("%s%s", builder.formatSummary(), certInstructions(folder, o.name))
}

// keyFolderBuilder creates the keys and certificates that a folder doesn't have yet, and renews the certificates that
// are due. It stops at the first file that it can't create, and keeps that error in the err field.
type keyFolderBuilder struct {
	folder       string
	options      *certsOptions
	createdFiles []string
	err          error

	renewedFiles []string
	renewErr     error // kept apart from err, so that one failed renewal doesn't prevent the others
}

// checkMissing reports whether the named file is absent from the folder. After any error it returns false,
// so that no more files are created.
func (b *keyFolderBuilder) checkMissing(name string) bool {
	if b.err != nil {
		return false
	}
	_, err := os.Lstat(filepath.Join(b.folder, name))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		b.err = err
	}
	return errors.Is(err, fs.ErrNotExist)
}

// ensureCA creates the certificate authority if it is missing. The authority must outlive the certificates that it
// signs, so it is valid for at least twice as long as they are.
func (b *keyFolderBuilder) ensureCA() {
	if b.checkMissing("ca.crt") {
		b.err = identity.CreateCA(b.folder, max(minCAValidity, 2*b.options.validity))
		b.createdFiles = append(b.createdFiles, "ca.crt", "ca.key")
	}
}

// ensureCertificate issues the named certificate if it is missing, and otherwise renews it if that is due. It must be
// called after ensureCA.
func (b *keyFolderBuilder) ensureCertificate(name string, roles ...identity.Role) {
	if !b.checkMissing(name + ".crt") {
		b.renewIfDue(name, roles)
		b.checkExistingCert(name)
		return
	}
	_, b.err = identity.IssueCertificate(b.folder, name, roles, b.certHostNames(name, roles), b.options.validity, b.options.groups...)
	b.createdFiles = append(b.createdFiles, name+".crt", name+".key")
}

func (b *keyFolderBuilder) renewIfDue(name string, roles []identity.Role) {
	if b.err != nil {
		return
	}
	renewed, err := identity.ReissueIfDue(b.folder, name, roles, b.options.validity, b.options.groups...)
	if err != nil {
		b.renewErr = errors.Join(b.renewErr, fmt.Errorf("cannot renew %s.crt: %w", name, err))
	} else if renewed {
		b.renewedFiles = append(b.renewedFiles, name+".crt")
	}
}

// checkExistingCert sets b.err if the certificate that the user requested with --name exists but is unusable.
func (b *keyFolderBuilder) checkExistingCert(name string) {
	if b.err != nil || b.renewErr != nil || b.options.name == "" {
		return
	}
	if _, err := identity.OpenCertReloader(mtls.FilesIn(b.folder, name)); err != nil {
		b.err = fmt.Errorf("%w\nThe existing certificate is unusable. Move it and its key away, then run the command again", err)
	}
}

// certHostNames returns the host names to put in a certificate. They always include the values of --host. For a
// coordinator or a worker, they also include the certificate's name, the loopback addresses and this machine's
// host name. Millrace doesn't verify the host names in certificates, but other TLS clients do.
func (b *keyFolderBuilder) certHostNames(name string, roles []identity.Role) []string {
	if !slices.Contains(roles, identity.Coordinator) && !slices.Contains(roles, identity.Worker) {
		return b.options.hosts
	}
	hosts := append(slices.Clone(b.options.hosts), name, "localhost", "127.0.0.1", "::1")
	if host, err := os.Hostname(); err == nil && !slices.Contains(hosts, host) {
		hosts = append(hosts, host)
	}
	return hosts
}

func (b *keyFolderBuilder) ensureSymmetricKey(name string) {
	if b.checkMissing(name) {
		b.err = durable.WriteFile(filepath.Join(b.folder, name), []byte(gossip.NewKey()+"\n"), 0o600, durable.FailIfExists)
		b.createdFiles = append(b.createdFiles, name)
	}
}

// formatSummary lists the files that were created or renewed.
func (b *keyFolderBuilder) formatSummary() string {
	if len(b.createdFiles)+len(b.renewedFiles) == 0 {
		return "All files already exist: nothing was created or due for renewal.\n"
	}
	return b.formatFileList("Created", b.createdFiles) + b.formatFileList("Renewed", b.renewedFiles)
}

func (b *keyFolderBuilder) formatFileList(verb string, files []string) string {
	if len(files) == 0 {
		return ""
	}
	return fmt.Sprintf("%s in %s: %s\n", verb, b.folder, strings.Join(files, ", "))
}

// certInstructions returns instructions for using the files that `admin certs` created. The second argument is the
// value of --name, and may be empty.
func certInstructions(folder, name string) string {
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

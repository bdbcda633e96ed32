package cli

import (
	"cmp"
	"errors"
	"io/fs"
	"os"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// gossipProfiles are the values of --gossip-profile.
var gossipProfiles = []string{"local", "lan", "wan"}

// addTLSFlags adds --tls-cert, --tls-key and --tls-ca.
func addTLSFlags(f settings.Flags, files *identity.Files) {
	f.AddString(&files.Cert, "tls-cert", "file", "", "this process's certificate for mutual TLS, in PEM")
	f.AddString(&files.Key, "tls-key", "file", "", "the private key of --tls-cert")
	f.AddString(&files.CA, "tls-ca", "file", "", "the certificate authority that verifies peers")
}

func addPKIFlag(f settings.Flags, folder *string) {
	f.AddString(folder, "pki", "folder", "", "the key folder from millrace admin certs, or a folder with only ca.crt and ca.key; a client acts as an operator")
}

// fillTLSPathsFromPKI fills in the TLS paths that are still empty. It takes them from the --pki folder, which `millrace
// admin certs` creates. That folder has the CA certificate, and a certificate and key for each role. If it has
// the CA's key but no certificate for the role, the process issues its own.
func fillTLSPathsFromPKI(folder string, role identity.Role, files *identity.Files) error {
	if files.Cert == "" && files.Key == "" && mustSelfIssue(folder, role) {
		ca := identity.CAFilesIn(folder)
		ca.Cert = cmp.Or(files.CA, ca.Cert)
		*files = identity.SelfIssuedFiles(ca, role)
		return nil
	}

	in := mtls.FilesIn(folder, string(role))
	files.Cert = cmp.Or(files.Cert, in.Cert)
	files.Key = cmp.Or(files.Key, in.Key)
	files.CA = cmp.Or(files.CA, in.CA)

	if _, err := os.Stat(files.Cert); err != nil {
		return usageErrorf("--pki: %w\nCreate the keys with: millrace admin certs %s", err, folder)
	}
	return nil
}

// mustSelfIssue reports whether a key folder contains the CA's key, but no certificate for a role.
func mustSelfIssue(folder string, role identity.Role) bool {
	return isFileMissing(mtls.FilesIn(folder, string(role)).Cert) && !isFileMissing(identity.CAFilesIn(folder).Key)
}

// isFileMissing reports whether a file doesn't exist. Other errors are left for the code that reads the file to report.
func isFileMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// networkFlagValues holds pointers to the values of the network flags. Coordinators and workers both have
// these flags.
type networkFlagValues struct {
	advertiseAddr, gossipKeyFile, gossipProfile *string
	insecure                                    *bool
	tls                                         *identity.Files
}

// addNetworkFlags adds the flags for addresses, gossip and TLS. The last argument describes the default of --advertise.
func addNetworkFlags(f settings.Flags, values networkFlagValues, advertiseDefault string) {
	f.AddString(values.advertiseAddr, "advertise", "host[:port]", advertiseDefault, "the address that other machines use to reach this process")
	f.AddString(values.gossipKeyFile, "gossip-key-file", "file", "", "encrypt gossip with the keys in this file; the first key is used for sending")
	f.AddChoice(values.gossipProfile, "gossip-profile", "chosen by address and role",
		"the network type, which sets how fast gossip detects a dead member", gossipProfiles...)
	addTLSFlags(f, values.tls)
	f.AddBool(values.insecure, "insecure", "communicate with other users and machines without TLS or a gossip key; anyone who can connect gets full control")
}

// securityFlagNames are the flags in the Security group of the help.
var securityFlagNames = []string{"tls-cert", "tls-key", "tls-ca", "gossip-key-file", "insecure"}

// addSecurityFlagCompletions sets up tab completion for cmd's TLS and gossip flags. It skips flags that cmd
// doesn't have.
func addSecurityFlagCompletions(cmd *cobra.Command) {
	for _, name := range []string{"tls-cert", "tls-key", "tls-ca", "gossip-key-file"} {
		if cmd.Flags().Lookup(name) != nil {
			if err := cmd.MarkFlagFilename(name); err != nil {
				panic(err) // the flag doesn't exist
			}
		}
	}
	if cmd.Flags().Lookup("gossip-profile") != nil {
		addFlagCompletions(cmd, "gossip-profile", gossipProfiles...)
	}
}

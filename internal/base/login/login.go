// Package login reads the folder that `millrace login` saves, for both the command line and the Go client. Package
// renewal obtains and renews the certificate in that folder.
package login

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/mtls"
)

// The files of a login, besides ca.crt. Clients in other languages read them too, so their names and formats are
// public.
const (
	// KeyPairFile contains both the certificate and its key, so that a renewal replaces them together.
	KeyPairFile = "own.pem"
	// ServerFile contains the addresses at which the user logged in, separated by commas.
	ServerFile = "server"
	// CoordinatorsFile contains the addresses that the cluster advertised at the last renewal, one per line.
	CoordinatorsFile = "coordinators"
)

// ErrNotFound means that the user has not logged in.
var ErrNotFound = errors.New("there is no saved login")

// Folder returns the path of this user's login, which may not exist.
func Folder() (string, error) {
	state, err := fileperm.StateFolder()
	return filepath.Join(state, "login"), err
}

// TLSFiles returns the paths of the certificate, its key and the CAs in dir.
func TLSFiles(dir string) mtls.Files {
	pair := filepath.Join(dir, KeyPairFile)
	return mtls.Files{Cert: pair, Key: pair, CA: filepath.Join(dir, mtls.CAFile)}
}

// ReadServers returns the coordinators' addresses, separated by commas, or ErrNotFound if dir contains no login. The
// addresses at which the user logged in come first, because the advertised ones may be unreachable from this machine.
func ReadServers(dir string) (string, error) {
	saved, err := os.ReadFile(filepath.Join(dir, ServerFile))
	if errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf("%w in %s", ErrNotFound, dir)
	}
	if err != nil {
		return "", err
	}
	servers := strings.Split(strings.TrimSpace(string(saved)), ",")

	advertised, _ := os.ReadFile(filepath.Join(dir, CoordinatorsFile)) // a login works without this file
	for address := range strings.FieldsSeq(string(advertised)) {
		host, _, err := net.SplitHostPort(address)
		if err == nil && host != "" && !slices.Contains(servers, address) {
			servers = append(servers, address)
		}
	}
	return strings.Join(servers, ","), nil
}

package netpolicy

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
)

// An AddressPolicy comes from one of two places. On a cluster's worker, the operator configures it with
// --allow-connect, and the jobs of other users may use its secrets only under the operator's conditions. A process that
// runs its own user's job normally reads it from environment variables instead (see policyFromEnv). Error messages
// suggest the flag or the variable accordingly.

// AddressPolicy holds the credentials and permissions of one allowed address.
type AddressPolicy struct {
	address                   string
	password                  string
	certFile, keyFile, caFile string // PEM files
	tokenURL                  string // the only token endpoint whose tokens may be sent to this address
	isTokenEndpoint           bool   // this address is the token endpoint of another address
	allowsCleartext           bool   // whether the owner of the secrets lets jobs send them without TLS
	isReadable                bool   // jobs may use the address as a source
	// envVarPrefix is the prefix of the environment variables from which the other fields were read. It is empty on a
	// worker.
	envVarPrefix string
}

// Address returns the HOST:PORT, or the path of the Unix socket.
func (a AddressPolicy) Address() string { return a.address }

// HasCertificates reports whether the address has a client certificate or a CA.
func (a AddressPolicy) HasCertificates() bool { return a.certFile != "" || a.caFile != "" }

// IsLocal reports whether connections to the address stay on this machine.
func (a AddressPolicy) IsLocal() bool {
	host, _, _ := net.SplitHostPort(a.address)
	return isUnixSocket(a.address) || IsLoopback(host)
}

// IsLoopback reports whether a host's name or IP address means this machine.
func IsLoopback(host string) bool { return host == "localhost" || net.ParseIP(host).IsLoopback() }

// IsReadable reports whether the worker's operator has allowed the address with read=true.
func (a AddressPolicy) IsReadable() bool { return a.isReadable }

// HasPassword reports whether the address has a password.
func (a AddressPolicy) HasPassword() bool { return a.password != "" }

// HasClientSecret reports whether the address's password has the form ID:SECRET. A bearer token has no colon.
func (a AddressPolicy) HasClientSecret() bool { return strings.Contains(a.password, ":") }

// Redact removes the address's password, and a client secret in it, from a server's message.
func (a AddressPolicy) Redact(message string) string {
	_, secret, _ := strings.Cut(a.password, ":")
	for _, text := range []string{a.password, secret, url.QueryEscape(secret)} {
		if text != "" {
			message = strings.ReplaceAll(message, text, "(the password)")
		}
	}
	return message
}

// Password returns the address's password. It fails if there is none, or if withTLS is false and the password may
// not be sent unencrypted.
func (a AddressPolicy) Password(withTLS bool) (string, error) {
	if a.password == "" {
		return "", processor.Ineligible("there is no password for %s: %s", a.address, a.PasswordSetupHint())
	}
	if err := a.checkEncrypted(withTLS); err != nil {
		return "", err
	}
	return a.password, nil
}

// CheckTokenAllowed returns an error unless tokens from this URL may be sent to the address. It compares the whole URL,
// because other paths on the same host may belong to other tenants.
func (a AddressPolicy) CheckTokenAllowed(url string, withTLS bool) error {
	isSetByRule := a.envVarPrefix == ""
	if isSetByRule && url != a.tokenURL {
		return processor.Ineligible("this worker sends no tokens from that token_url to %s: its operator can allow that with --allow-connect '%[1]s?token_url=%s'", a.address, url)
	}
	return a.checkEncrypted(withTLS)
}

// HasTokenURL reports whether a worker's operator has named the address's token endpoint.
func (a AddressPolicy) HasTokenURL() bool { return a.tokenURL != "" }

// checkEncrypted returns an error if a secret would cross the network in cleartext without its owner's consent.
func (a AddressPolicy) checkEncrypted(withTLS bool) error {
	if withTLS || a.allowsCleartext || a.IsLocal() {
		return nil
	}
	return processor.Ineligible("this worker logs in to %s only with TLS: use TLS in the job, or its operator can add --allow-connect '%[1]s?tls=false'", a.address)
}

// PasswordSetupHint returns advice on how to configure the address's password.
func (a AddressPolicy) PasswordSetupHint() string {
	if a.envVarPrefix != "" {
		return "it comes from " + a.envVarPrefix + "PASSWORD"
	}
	return "a worker takes it from --allow-connect " + a.address + "=VARIABLE"
}

// TLSFilesSetupHint returns advice on how to configure the named TLS files of the address: cert, key or ca.
func (a AddressPolicy) TLSFilesSetupHint(names ...string) string {
	if a.envVarPrefix != "" {
		return "set " + a.envVarPrefix + strings.ToUpper(strings.Join(names, " and "+a.envVarPrefix))
	}
	return fmt.Sprintf("the worker needs --allow-connect '%s?%s=FILE'", a.address, strings.Join(names, "=FILE&"))
}

// LoadTLSConfig returns the settings for one connection. It reads the files each time, so renewed certificates need no
// restart.
func (a AddressPolicy) LoadTLSConfig() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	config.ServerName, _, _ = net.SplitHostPort(a.address)

	if a.caFile != "" {
		text, err := os.ReadFile(a.caFile)
		if err != nil {
			return nil, processor.Ineligible("read the CA of %s: %v", a.address, err)
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(text) {
			return nil, processor.Ineligible("the CA of %s: %s has no certificate in PEM format: convert it with openssl or keytool", a.address, a.caFile)
		}
	}

	if a.certFile != "" || a.keyFile != "" {
		pair, err := tls.LoadX509KeyPair(a.certFile, cmp.Or(a.keyFile, a.certFile))
		if err != nil {
			return nil, processor.Ineligible("read the client certificate for %s: %v: give it and its key in PEM format, without a passphrase", a.address, err)
		}
		// Offer the certificate even if its issuer is not among those that the server accepts. The server's error
		// then says what is wrong.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	}
	return config, nil
}

// AddTLSHint adds advice to a TLS error. It returns other errors unchanged.
func (a AddressPolicy) AddTLSHint(err error) error {
	_, unknownCA := errors.AsType[x509.UnknownAuthorityError](err)
	_, wrongHostname := errors.AsType[x509.HostnameError](err)
	_, notTLS := errors.AsType[tls.RecordHeaderError](err)
	alert, _ := errors.AsType[*net.OpError](err) // crypto/tls reports the server's alerts with the Op "remote error"

	switch {
	case unknownCA:
		return processor.Ineligible("the certificate of %s is from an unknown CA: %s", a.address, a.TLSFilesSetupHint("ca"))
	case wrongHostname:
		return processor.Ineligible("connect to %s: %v: use a name that is in the certificate", a.address, err)
	case notTLS, errors.Is(err, http.ErrSchemeMismatch):
		return processor.Ineligible("%s answers without TLS: check the port", a.address)
	case alert != nil && alert.Op == "remote error" && strings.Contains(alert.Err.Error(), "certificate"):
		return processor.Ineligible("%s needs a valid client certificate from a CA that it trusts (%v): %s", a.address, alert.Err, a.TLSFilesSetupHint("cert", "key"))
	}
	return err
}

// PrivateKeyFiles returns the files that contain the private keys of client certificates, sorted by name. A
// certificate's file counts if it also contains a key, even where key= names another file.
func (r *Rules) PrivateKeyFiles() (files []string) {
	if r == nil {
		return nil
	}

	for _, a := range r.policiesByAddress {
		if a.keyFile != "" {
			files = append(files, a.keyFile)
		}
		if text, _ := os.ReadFile(a.certFile); strings.Contains(string(text), "PRIVATE KEY") {
			files = append(files, a.certFile)
		}
	}
	slices.Sort(files)
	return slices.Compact(files)
}

package api_test

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/tests/must"
)

// submit dials addr, submits a job, and returns the name of the job's owner.
func submit(t *testing.T, addr string, options ...api.DialOption) (user string, err error) {
	t.Helper()
	client, err := api.Dial(addr, options...)
	if err != nil {
		return "", err
	}
	defer client.Close()
	job, err := client.Submit(t.Context(), &pb.JobSpec{
		Source: &pb.Source{Records: []string{"mill"}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}, "")
	return job.GetUser(), err
}

// serve starts a gRPC server without services, and returns its address.
func serve(t *testing.T, options ...grpc.ServerOption) string {
	listener, server := must.Get(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer(options...)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

func TestTLS_RequiresCoordinatorRoleAndTrustedCA(t *testing.T) {
	addr, keys, stop := startCoordinatorWithTLS()
	defer stop()
	otherKeys := t.TempDir()
	must.Do(identity.CreateCA(otherKeys, time.Hour))
	issueCertificate(otherKeys, identity.Client)
	// This server's certificate has the right host name but the wrong role. A client that checked only the host
	// name would accept it.
	worker := must.Get(identity.IssueCertificate(keys, "impostor", []identity.Role{identity.Worker}, []string{"127.0.0.1"}, time.Hour))
	impostor := serve(t, grpc.Creds(must.Get(identity.OpenCertReloader(worker)).ServerCredentials()))

	if user, err := submit(t, addr, api.WithPKI(keys, "client")); err != nil || user != "client" {
		t.Errorf("got the user %q and the error %v", user, err)
	}
	for _, test := range []struct {
		addr   string
		option api.DialOption
		want   string
	}{
		{impostor, api.WithPKI(keys, "client"), "needs the role coordinator"},
		{addr, api.WithPKI(otherKeys, "client"), "not by a CA in " + otherKeys},
		{serve(t), api.WithPKI(keys, "client"), "does not use TLS"},
		{addr, api.WithGRPC(), "this server wants TLS"},
	} {
		if _, err := submit(t, test.addr, test.option); err == nil || !strings.Contains(err.Error(), test.want) {
			t.Errorf("got %v, want %q", err, test.want)
		}
	}
}

func TestTLS_DialReportsUnusableFiles(t *testing.T) {
	keys := t.TempDir()
	must.Do(identity.CreateCA(keys, time.Hour))
	client, operator := issueCertificate(keys, identity.Client), issueCertificate(keys, identity.Operator)
	for want, option := range map[string]api.DialOption{
		"set Cert, Key and CA":       api.WithTLS(api.TLSFiles{CA: client.CA}),
		"nobody.crt":                 api.WithPKI(keys, "nobody"),
		"private key does not match": api.WithTLS(api.TLSFiles{Cert: client.Cert, Key: operator.Key, CA: client.CA}),
	} {
		if _, err := api.Dial("127.0.0.1:1", option); api.CodeOf(err) != api.Invalid || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want the code Invalid and %q", err, want)
		}
	}
}

func TestTLS_NewConnectionsUseRenewedCertificate(t *testing.T) {
	addr, keys, stop := startCoordinatorWithTLS()
	defer stop()
	option := api.WithPKI(keys, "client")
	renewed := issueCertificate(keys, identity.Operator)

	must.Do(os.Rename(renewed.Cert, filepath.Join(keys, "client.crt")))
	if user, err := submit(t, addr, option); err != nil || user != "client" {
		t.Errorf("with a new certificate and the old key: got the user %q and the error %v", user, err)
	}
	must.Do(os.Rename(renewed.Key, filepath.Join(keys, "client.key")))
	if user, err := submit(t, addr, option); err != nil || user != "operator" {
		t.Errorf("with both files renewed: got the user %q and the error %v", user, err)
	}
}

// saveLogin gives the test a new state folder with a login that consists of the given files.
func saveLogin(t *testing.T, files map[string]string) {
	state := t.TempDir()
	t.Setenv("XDG_STATE_HOME", state)
	dir := filepath.Join(state, "millrace", "login")
	for name, text := range files {
		must.Do(os.MkdirAll(dir, 0o700))
		must.Do(os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
}

func TestWithLogin_UsesSavedIdentityAndAddresses(t *testing.T) {
	addr, keys, stop := startCoordinatorWithTLS()
	defer stop()
	read := func(name string) string { return string(must.Get(os.ReadFile(filepath.Join(keys, name)))) }
	const deadAddr = "127.0.0.1:1"
	for name, test := range map[string]struct{ explicit, server, coordinators, wantUser string }{
		"saved address":                    {"", addr, "", "client"},
		"coordinator that was added later": {"", deadAddr, addr, "client"},
		"explicit address":                 {addr, deadAddr, "", "client"},
		"no fallback to the saved address": {deadAddr, addr, addr, ""},
	} {
		saveLogin(t, map[string]string{
			"ca.crt": read("ca.crt"), "own.pem": read("client.key") + read("client.crt"),
			"server": test.server + "\n", "coordinators": test.coordinators,
		})
		// The second option must not erase the addresses of the first.
		if user, err := submit(t, test.explicit, api.WithLogin(), api.WithGRPC()); user != test.wantUser {
			t.Errorf("%s: got the user %q and the error %v, want the user %q", name, user, err, test.wantUser)
		}
	}
}

func TestWithLogin_RecommendsLoggingIn(t *testing.T) {
	for cause, files := range map[string]map[string]string{
		"no saved login": nil,
		"own.pem":        {"server": "127.0.0.1:1\n", "ca.crt": ""},
	} {
		saveLogin(t, files)
		for _, addr := range []string{"", "127.0.0.1:1"} {
			_, err := api.Dial(addr, api.WithLogin())
			if api.CodeOf(err) != api.Invalid || !strings.Contains(err.Error(), cause) || !strings.Contains(err.Error(), "run millrace login") {
				t.Errorf("Dial(%q): got %v, want the code Invalid, %q and the advice to log in", addr, err, cause)
			}
		}
	}
}

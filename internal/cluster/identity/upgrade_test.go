package identity

import (
	"bytes"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/base/login"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/renewal"
	"github.com/millrace/millrace/internal/tests/must"
)

// The holders of the tokens and certificates in the fixtures; see TestRecord_Credentials in package e2e.
var (
	recordedPerson = Peer{Name: "analyst", Roles: []Role{Client}, Groups: []string{"data"}, JoinTokenName: "analyst"}
	recordedWorker = Peer{Name: "w1", Roles: []Role{Worker}, JoinTokenName: "rack-1"}
)

// forEachRelease runs a subtest in a copy of each release's keys, tokens and logins. These expire, so the subtest's
// clock starts shortly after they were issued.
func forEachRelease(t *testing.T, test func(t *testing.T, dir string)) {
	fixtures := must.Get(filepath.Glob("../../tests/e2e/testdata/releases/*/credentials"))
	if len(fixtures) == 0 {
		t.Fatal("no release has the fixture credentials")
	}
	for _, fixture := range fixtures {
		t.Run(filepath.Base(filepath.Dir(fixture)), func(t *testing.T) {
			dir := t.TempDir()
			must.OK(t, os.CopyFS(dir, os.DirFS(fixture)))
			recordedAt := must.Get(time.Parse(time.RFC3339, string(mustReadFile(t, dir+"/recorded-at"))))
			synctest.Test(t, func(t *testing.T) {
				time.Sleep(time.Until(recordedAt) + time.Minute)
				test(t, dir)
			})
		})
	}
}

// wantRenewal checks that a signer with the release's CA accepts a certificate, and replaces it with one for the peer.
func wantRenewal(t *testing.T, dir string, certs *CertStore, want Peer) {
	t.Helper()
	before := must.Get(certs.readCertificate())
	address, _ := startSigner(t, dir+"/pki", time.Hour)
	mustRenewIfDue(t, certs, address, want.Name)

	after := must.Get(certs.readCertificate())
	if got := mtls.PeerFromCertificate(after); after.Equal(before) || !reflect.DeepEqual(got, want) {
		t.Errorf("got a certificate for %+v (renewed: %v), want a new one for %+v", got, !after.Equal(before), want)
	}
}

func TestUpgrade_TokensAreExchangedForCertificates(t *testing.T) {
	forEachRelease(t, func(t *testing.T, dir string) {
		for file, holder := range map[string]Peer{"client.token": recordedPerson, "worker.token": recordedWorker} {
			token, err := ParseToken(string(mustReadFile(t, filepath.Join(dir, file))))
			must.OK(t, err)
			must.OK(t, token.RequireGrantsRole(holder.Roles...))
			server, gossip := string(mustReadFile(t, dir+"/server")), string(mustReadFile(t, dir+"/gossip"))
			if got := token.Addresses(); len(got.Servers) == 0 || got.Servers[0] != server || got.Gossip[0] != gossip {
				t.Errorf("%s has the addresses %v, want %s and %s", file, got, server, gossip)
			}

			certs, err := OpenCertStore(t.TempDir(), token)
			must.OK(t, err)
			if holder.HasAnyRole(Worker) {
				wantGossipKeys(t, dir, certs)
			}
			wantRenewal(t, dir, certs, holder)
		}
	})
}

func wantGossipKeys(t *testing.T, dir string, certs *CertStore) {
	t.Helper()
	if got, err := certs.ReadGossipKeys(); !bytes.Equal(got, mustReadFile(t, dir+"/pki/gossip.key")) {
		t.Errorf("got the gossip keys %q, %v; want the cluster's", got, err)
	}
}

func TestUpgrade_SavedCertificatesAreRenewed(t *testing.T) {
	forEachRelease(t, func(t *testing.T, dir string) {
		time.Sleep(2 * renewal.MaxAge)
		t.Setenv("XDG_STATE_HOME", dir+"/state")
		server := string(mustReadFile(t, dir+"/server"))

		loginFolder := must.Get(login.Folder())
		if got, err := login.ReadServers(loginFolder); got != server+",recorder:"+server[strings.LastIndex(server, ":")+1:] {
			t.Errorf("the login names the servers %q, %v; want %s and its host name", got, err, server)
		}
		wantRenewal(t, dir, must.Get(OpenCertStore(loginFolder, nil)), recordedPerson)

		worker := must.Get(OpenCertStore(dir+"/state/millrace/worker-w1", nil))
		if got := worker.CoordinatorAddresses(); len(got) == 0 || got[0] != server {
			t.Errorf("the worker's folder names the coordinators %q, want %s", got, server)
		}
		wantGossipKeys(t, dir, worker)
		wantRenewal(t, dir, worker, recordedWorker)
	})
}

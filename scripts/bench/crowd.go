package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/gossip"
	"github.com/millrace/millrace/internal/identity"
)

// quietTime is how long the good client is measured alone.
const quietTime = 10 * time.Second

// crowd has a client run small jobs alone, and then while ten others do what they can against the
// coordinator: requests of 30 MB, jobs that nobody can run, and readers who don't read. All slots
// are the good one's: those are shared by weights and quotas.
func (b *bench) crowd() error {
	f, err := b.fleet("MILLRACE_MAX_MEMORY=512MiB")
	if err != nil {
		return err
	}
	defer f.stop()
	pki, err := f.startSecured()
	if err != nil {
		return err
	}
	if err := f.add("w1"); err != nil {
		return err
	}
	good, err := f.person(pki, "good")
	if err != nil {
		return err
	}
	defer good.Close()
	quiet, err := timesOf(good, quietTime)
	if err != nil {
		return err
	}
	self, err := os.Executable()
	if err != nil {
		return err
	}
	bad := exec.Command("nice", "-n", "19", self, "-harm", f.server, "-folder", pki)
	bad.Stderr = os.Stderr
	if err := bad.Start(); err != nil {
		return err
	}
	crowded, err := timesOf(good, b.crowded)
	if err := errors.Join(err, bad.Process.Kill()); err != nil {
		return err
	}
	bad.Wait() //nolint:errcheck // it was killed
	fmt.Printf("%10s %9s %9s\n", "", "alone ms", "crowded")
	for _, at := range []int{50, 99} {
		alone, among := quiet[len(quiet)*at/100], crowded[len(crowded)*at/100]
		fmt.Printf("%9s%d %9.1f %9.1f: %.1f times\n", "p", at, alone, among, among/alone)
	}
	fmt.Printf("the coordinator had at most %.0f MiB\n", peakOf(f.head.Process.Pid))
	return nil
}

// crowding is ten clients who do what they can against a coordinator until they are killed. They
// are a process of their own, which gets what time others leave: elsewhere they have machines of
// their own.
func crowding(server, pki string) error {
	f := &fleet{server: server}
	var all sync.WaitGroup
	for i := range 10 {
		client, err := f.person(pki, fmt.Sprint("bad", i))
		if err != nil {
			return err
		}
		for range 10 {
			all.Go(func() {
				for {
					harm(client, i)
				}
			})
		}
	}
	all.Wait()
	return nil
}

// startSecured starts a coordinator with TLS, and returns the folder of its CA.
func (f *fleet) startSecured() (pki string, err error) {
	pki = filepath.Join(f.folder, "pki")
	if err := identity.MakeCA(pki, time.Hour); err != nil {
		return "", err
	}
	own, err := identity.Issue(pki, "fleet", []identity.Role{identity.Coordinator, identity.Worker}, nil, time.Hour)
	if err != nil {
		return "", err
	}
	if err := os.WriteFile(filepath.Join(pki, "lease.key"), []byte(gossip.NewKey()), 0o600); err != nil {
		return "", err
	}
	f.env = append(f.env, "MILLRACE_SHARE_STORE=true", "MILLRACE_TLS_CERT="+own.Cert, "MILLRACE_TLS_KEY="+own.Key, "MILLRACE_TLS_CA="+own.CA)
	return pki, f.start("127.0.0.1:0", "127.0.0.1:0")
}

// person is a client with a certificate of its own.
func (f *fleet) person(pki, name string) (*api.Client, error) {
	connect, err := f.dialer(pki, name)
	if err != nil {
		return nil, err
	}
	return connect()
}

// dialer issues a client's certificate, and returns a function that opens a connection with it.
func (f *fleet) dialer(pki, name string) (func() (*api.Client, error), error) {
	files, err := identity.Issue(pki, name, []identity.Role{identity.Client}, nil, time.Hour)
	if err != nil {
		return nil, err
	}
	tls := api.WithTLS(api.TLSFiles(files))
	return func() (*api.Client, error) { return api.Dial(f.server, tls) }, nil
}

// timesOf are the times of small jobs that run one after the other for a while, in
// milliseconds, the shortest first.
func timesOf(client *api.Client, long time.Duration) (times []float64, err error) {
	for began := time.Now(); time.Since(began) < long; {
		submitted := time.Now()
		if err := oneJob(context.Background(), client, integers(1, "clock")); err != nil {
			return nil, err
		}
		times = append(times, time.Since(submitted).Seconds()*1e3)
	}
	slices.Sort(times)
	return times, nil
}

// heavy is the name of a job whose request has 30 MB.
var heavy = sync.OnceValue(func() string { return strings.Repeat("x", 30<<20) })

// harm does one thing against the coordinator. What it answers does not matter.
func harm(client *api.Client, kind int) {
	ctx := context.Background()
	spec := integers(1, "unheard")
	switch kind % 3 {
	case 0:
		spec.Name = heavy()
		client.Submit(ctx, spec, "")
	case 1:
		client.Submit(ctx, spec, "")
	case 2:
		if job, err := client.Submit(ctx, spec, "", api.ReadOnce()); err == nil {
			within, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			client.Result(within, job.GetId())
		}
	}
}

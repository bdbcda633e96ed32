package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// preAttackMeasureTime is how long the benchmark "crowd" measures a normal client before the attacks start.
const preAttackMeasureTime = 10 * time.Second

// measureUnderAttack measures how long one client's small jobs take, first alone and then while ten hostile clients
// attack the coordinator. The attacks are 30 MB requests, jobs that no worker can run, and results that
// are never read. They target only the coordinator, because weights and quotas already protect the
// workers' slots.
func (b *bench) measureUnderAttack() error {
	c, err := b.newCluster("MILLRACE_MAX_MEMORY=512MiB")
	if err != nil {
		return err
	}
	defer c.stop()

	pki, err := c.startLeaderWithTLS()
	if err != nil {
		return err
	}
	if err := c.addWorker("w1"); err != nil {
		return err
	}

	good, err := c.connectAs(pki, "good")
	if err != nil {
		return err
	}
	defer good.Close()

	quiet, err := timeSmallJobs(good, preAttackMeasureTime)
	if err != nil {
		return err
	}

	self, err := os.Executable()
	if err != nil {
		return err
	}

	attackers := exec.Command("nice", "-n", "19", self, "-attack", c.serverAddress, "-folder", pki)
	attackers.Stderr = os.Stderr
	if err := attackers.Start(); err != nil {
		return err
	}

	crowded, err := timeSmallJobs(good, b.attackDuration)
	if err := errors.Join(err, attackers.Process.Kill()); err != nil {
		return err
	}

	attackers.Wait() //nolint:errcheck // it was killed
	fmt.Printf("%10s %9s %9s\n", "", "alone ms", "crowded")
	for _, percentile := range []int{50, 99} {
		alone := quiet[len(quiet)*percentile/100]
		attacked := crowded[len(crowded)*percentile/100]
		fmt.Printf("%9s%d %9.1f %9.1f: %.1f times\n", "p", percentile, alone, attacked, attacked/alone)
	}
	fmt.Printf("the coordinator's peak is %.0f MiB\n", peakMemoryMiB(c.leader.Process.Pid))
	return nil
}

// runAttackers runs ten hostile clients until the process is killed. It runs in a separate process with
// low priority, because real attackers wouldn't share the coordinator's CPU.
func runAttackers(server, pki string) error {
	c := &cluster{serverAddress: server}
	var all sync.WaitGroup
	for i := range 10 {
		client, err := c.connectAs(pki, fmt.Sprint("bad", i))
		if err != nil {
			return err
		}
		for range 10 {
			all.Go(func() {
				for {
					sendHostileRequest(client, i)
				}
			})
		}
	}
	all.Wait()
	return nil
}

// startLeaderWithTLS starts a coordinator with TLS, and returns the folder of its CA.
func (c *cluster) startLeaderWithTLS() (pki string, err error) {
	pki = filepath.Join(c.tempDir, "pki")
	if err := identity.CreateCA(pki, time.Hour); err != nil {
		return "", err
	}

	own, err := identity.IssueCertificate(pki, "cluster", []identity.Role{identity.Coordinator, identity.Worker}, nil, time.Hour)
	if err != nil {
		return "", err
	}
	if err := os.WriteFile(filepath.Join(pki, "lease.key"), []byte(gossip.NewKey()), 0o600); err != nil {
		return "", err
	}
	c.extraEnv = append(c.extraEnv, "MILLRACE_SHARE_STORE=true", "MILLRACE_TLS_CERT="+own.Cert, "MILLRACE_TLS_KEY="+own.Key, "MILLRACE_TLS_CA="+own.CA)
	return pki, c.startLeader("127.0.0.1:0", "127.0.0.1:0")
}

// connectAs issues a certificate for a name, and returns a client that uses it.
func (c *cluster) connectAs(pki, name string) (*api.Client, error) {
	connect, err := c.newTLSDialer(pki, name)
	if err != nil {
		return nil, err
	}
	return connect()
}

// newTLSDialer issues a client's certificate, and returns a function that opens a connection with it.
func (c *cluster) newTLSDialer(pki, name string) (func() (*api.Client, error), error) {
	files, err := identity.IssueCertificate(pki, name, []identity.Role{identity.Client}, nil, time.Hour)
	if err != nil {
		return nil, err
	}
	tls := api.WithTLS(api.TLSFiles{Cert: files.Cert, Key: files.Key, CA: files.CA})
	return func() (*api.Client, error) { return api.Dial(c.serverAddress, tls) }, nil
}

// timeSmallJobs runs small jobs one at a time for a period. It returns their durations in
// milliseconds, sorted.
func timeSmallJobs(client *api.Client, period time.Duration) (times []float64, err error) {
	for began := time.Now(); time.Since(began) < period; {
		submitted := time.Now()
		if err := runJobAndDiscardResult(context.Background(), client, integerRangeJob(1, "clock")); err != nil {
			return nil, err
		}
		times = append(times, time.Since(submitted).Seconds()*1e3)
	}
	slices.Sort(times)
	return times, nil
}

// oversizedJobName returns a job name of 30 MB, for oversized requests.
var oversizedJobName = sync.OnceValue(func() string { return strings.Repeat("x", 30<<20) })

// sendHostileRequest makes one hostile call, and ignores the response. Depending on kind, it sends an oversized
// request, submits a job that no worker can run, or waits for such a job's result and then abandons it.
func sendHostileRequest(client *api.Client, kind int) {
	ctx := context.Background()
	spec := integerRangeJob(1, "no-such-function")
	switch kind % 3 {
	case 0:
		spec.Name = oversizedJobName()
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

func runJobAndDiscardResult(ctx context.Context, client *api.Client, spec *pb.JobSpec) error {
	job, err := client.Submit(ctx, spec, "", api.ReadOnce())
	if err != nil {
		return err
	}
	result, err := client.Result(ctx, job.GetId())
	if err != nil {
		return err
	}
	defer result.Close()
	_, err = io.Copy(io.Discard, result)
	return err
}

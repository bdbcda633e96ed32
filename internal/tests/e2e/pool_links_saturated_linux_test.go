package e2e

import (
	"crypto/md5"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// writeSharedFile writes a file that all machines see in /srv.
func (s *slowLinkCluster) writeSharedFile(name string, content []byte) {
	s.Helper()
	if err := os.WriteFile(filepath.Join(s.hosts.SharedDir(), name), content, 0o644); err != nil {
		s.Fatal(err)
	}
}

// hashRows returns a CSV file with the numbers below n and their hashes. The callback returns each row's Printf
// format, which must have one verb for the number and one for the hash.
func hashRows(n int, form func(id int) string) []byte {
	text := []byte("id,v\n")
	for id := range n {
		text = fmt.Appendf(text, form(id), id, md5.Sum(fmt.Append(nil, id)))
	}
	return text
}

func unquotedRowFormat(int) string { return "%d,%x\n" }

// wantNoWorkerLost checks that the cluster's log reports no detached worker, and that the job's log reports no retry.
func (s *slowLinkCluster) wantNoWorkerLost(cluster *process, job string) {
	s.Helper()
	if strings.Contains(cluster.log.String(), "worker detached") || !strings.Contains(job, " 0 retries") {
		s.Errorf("a worker was taken for dead:\n%s\n%s", job, cluster.log)
	}
}

func TestPool_SaturatedLinkKeepsWorkerAttached(t *testing.T) {
	s := newSlowLinkCluster(t, 1, "500kbit")
	data := make([]byte, 1_500_000)
	rand.Read(data)
	s.writeSharedFile("noise", data)
	up, want := s.startPool(), fmt.Sprintf("%x", sha256.Sum256(data))
	for _, job := range [][]string{
		{"submit", "--upload", "--wait", "--command", "sha256sum {}", "/srv/noise"},
		{"run", "--ssh", "n1", "--command", "sha256sum {}", "/srv/noise"},
	} {
		out, log := s.mustRunOnHead(job...)
		if s.wantNoWorkerLost(up, log); !strings.HasPrefix(out, want) {
			t.Errorf("%s prints %q", job[0], out)
		}
	}
	// These outputs are small enough to be sent inline. So they travel in the worker's session, where they delay
	// the heartbeats.
	_, log := s.mustRunOnHead(append([]string{"submit", "--wait", "--batch", "1", "-o", "result.txt", "--shell", "--command", "head -c {} /dev/urandom | base64", ":::"},
		strings.Fields(strings.Repeat("45000 ", 30))...)...)
	s.wantNoWorkerLost(up, log)
}

func TestPool_DetectsFrozenWorkerOnSaturatedLink(t *testing.T) {
	s := newSlowLinkCluster(t, 1, "500kbit")
	data := make([]byte, 3_000_000)
	rand.Read(data)
	s.writeSharedFile("noise", data)
	s.startPool()
	before, _ := s.hosts.NetworkBytes("n1")
	job := s.spawnOn("head", "run", "--ssh", "n1", "--command", "sha256sum {}", "/srv/noise")
	s.eventually("the download has begun", func() bool { now, _ := s.hosts.NetworkBytes("n1"); return now > before+300_000 })
	s.hosts.Signal("n1", "millrace worker", syscall.SIGSTOP)
	s.waitForLog(job, "n1 is lost", "doesn't answer")
	s.waitForLog(s.members["head up"], "n1 is lost", "doesn't answer")
}

func TestPool_SortsOverEightSaturatedLinks(t *testing.T) {
	s := newSlowLinkCluster(t, 8, "10mbit")
	const rows = 480_000
	s.writeSharedFile("rows.csv", hashRows(rows, unquotedRowFormat))
	s.mustRunOnHead("run", "FROM input", "/srv/rows.csv", "--batch", "1/16", "--output-format", "parquet", "-o", "/srv/rows/")
	up := s.startPool()
	var log string
	received, sent := s.measureTraffic("head", func() {
		_, log = s.mustRunOnHead("submit", "--wait", "SELECT * FROM input ORDER BY v", "/srv/rows/", "-o", "/srv/sorted/")
	})
	t.Logf("head has received %d bytes, and sent %d: %s", received, sent, log)
	s.wantNoWorkerLost(up, log)
	out, _ := s.mustRunOnHead("run", "SELECT count(DISTINCT id), count(*) FILTER (v < before) FROM (SELECT *, lag(v) OVER () AS before FROM input)", "/srv/sorted/")
	if !strings.HasSuffix(out, fmt.Sprintf("\n%d,0\n", rows)) {
		t.Errorf("the rows, and those out of order: %s", out)
	}
}

func TestPool_SendsInputOnceAndCompressed(t *testing.T) {
	s := newSlowLinkCluster(t, 4, "none")
	const rows = 900_000
	for name, form := range map[string]func(int) string{
		"no quotes":  unquotedRowFormat,
		"all quotes": func(int) string { return "%d,\"%x\n1,\"\n" },
		"few quotes": func(id int) string {
			return map[bool]string{true: "%d,\"%x\n1,\"\n", false: unquotedRowFormat(id)}[id%200_000 == 1]
		},
	} {
		text := hashRows(rows, form)
		s.writeSharedFile("rows.csv", text)
		_, sent := s.measureTraffic("head", func() {
			if out, _ := s.mustRunOnHead("run", "--ssh", s.sshList(), "SELECT count(*), sum(id) FROM input", "/srv/rows.csv"); !strings.HasSuffix(out, fmt.Sprintf("\n%d,%d\n", rows, rows*(rows-1)/2)) {
				t.Errorf("%s: got %s", name, out)
			}
		})
		if t.Logf("%s: %d bytes are sent for %d", name, sent, len(text)); sent > int64(len(text))*6/10 {
			t.Errorf("%s: too many bytes are sent", name)
		}
	}
}

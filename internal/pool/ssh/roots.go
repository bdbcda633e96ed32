package ssh

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

// This file detects a host that sees a different folder at a data root than the other hosts, for example because
// its disk is not mounted. Before each start of a worker, the host looks for signs: names that this machine sees
// in the folder.

const (
	// othersWithin is how long the first host that answers waits for the others.
	othersWithin = 5 * time.Second
	// A host looks for at most maxSigns names in a data root, and lists at most maxNames.
	maxSigns, maxNames = 20, 1000
)

// lookScript defines a shell function that takes a folder and a list of signs. The function prints the fields
// found, names and sum of a sight.
const lookScript = `look() (
	cd "$1" && shift || exit
	found=0; for sign; do [ -e "./$sign" ] && found=$((found + 1)); done
	names=$(ls -f | grep -v -e '^\.' -e '^lost+found$' | head -n %d | LC_ALL=C sort)
	echo $found $(printf %%s "$names" | grep -c '') $(printf %%s "$names" | cksum)
) 2>/dev/null`

var errOtherFolder = errors.New("is the disk mounted on all of them?")

// sight is what a host sees at a data root.
type sight struct {
	host         Host
	signs, found int
	marked       bool   // the sign was a newly created file, so finding it proves that the folder is the same
	names, sum   uint32 // the number and the checksum of the names in the folder
}

func (s sight) isProof() bool { return s.marked && s.found > 0 }

// root is a data root that is not a URL.
type root struct {
	path     string
	readOnly bool
	witness  *sight  // a host that has found all signs
	sights   []sight // one for each host
}

// roots compares what the hosts see.
type roots struct {
	logger   *slog.Logger
	list     []*root
	surveyed context.Context // ends when each host has answered or failed once, or othersWithin is over
	finish   context.CancelFunc

	mu                sync.Mutex
	awaited           []Host
	admitted, doubted map[string]bool // by Host.Name
}

func newRoots(config Config) *roots {
	r := &roots{logger: config.Logger, awaited: slices.Clone(config.Hosts), admitted: map[string]bool{}, doubted: map[string]bool{}}
	r.surveyed, r.finish = context.WithCancel(context.Background())
	for _, given := range config.DataRoots {
		if path, readOnly := strings.CutSuffix(given, ":ro"); filepath.IsAbs(path) {
			r.list = append(r.list, &root{path: path, readOnly: readOnly})
		}
	}
	return r
}

// check returns errOtherFolder if a host must not be used, and warns about doubtful hosts. The function ask runs
// the commands in setup in the host's shell, and returns what word expands to there.
func (r *roots) check(ctx context.Context, host Host, ask func(setup, word string) (string, error)) error {
	if len(r.list) == 0 {
		return nil
	}
	// Wait for the login first, so that no mark file lies in a data root during a slow login.
	if _, err := ask(fmt.Sprintf(lookScript, maxNames), "ready"); err != nil {
		return err
	}
	seen, isProven := map[*root]sight{}, true
	for _, root := range r.list {
		signs, mark := root.signs()
		answer, err := ask("", `"$(look `+quote(append([]string{root.path}, signs...)...)+`)"`)
		if mark != "" {
			os.Remove(mark)
		}
		if err != nil {
			return err
		}
		s := sight{host: host, signs: len(signs), marked: mark != ""}
		if _, err := fmt.Sscan(answer, &s.found, &s.names, &s.sum); err == nil { // if the folder is missing, the worker reports that itself
			seen[root], isProven = s, isProven && s.isProof()
		}
	}
	r.answered(host, seen)
	if !isProven {
		defer time.AfterFunc(othersWithin, r.finish).Stop()
		select {
		case <-r.surveyed.Done():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return r.judge(seen)
}

// signs returns names that this machine sees in the folder. If it can, it creates a new file and returns its path
// as mark, for the caller to remove. Otherwise it returns some existing entries. A new name is reliable because no
// network file system can have cached it as missing.
func (r *root) signs() (names []string, mark string) {
	if !r.readOnly {
		if file, err := os.CreateTemp(r.path, ".millrace-check-"); err == nil {
			file.Close()
			return []string{filepath.Base(file.Name())}, file.Name()
		}
	}
	if folder, err := os.Open(r.path); err == nil {
		defer folder.Close()
		names, _ = folder.Readdirnames(maxNames)
	}
	names = slices.DeleteFunc(names, func(name string) bool { return name[0] == '.' || name == "lost+found" })
	return names[:min(len(names), maxSigns)], ""
}

// answered records what a host sees. For a host that has failed, seen is empty.
func (r *roots) answered(host Host, seen map[*root]sight) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for root, s := range seen {
		if s.signs > 0 && s.found == s.signs && (root.witness == nil || s.marked) {
			root.witness = &s
		}
		if s.names >= maxNames {
			s.sum = 0 // the list was cut off, and each host may have listed a different part
		}
		// Jobs add files, so only each host's first listing is comparable. An empty listing is always recorded.
		if i := slices.IndexFunc(root.sights, func(old sight) bool { return old.host == host }); i < 0 {
			root.sights = append(root.sights, s)
		} else if s.names == 0 {
			root.sights[i] = s
		}
	}
	if r.awaited = slices.DeleteFunc(r.awaited, func(h Host) bool { return h == host }); len(r.awaited) == 0 {
		r.finish()
	}
}

// judge returns an error if the host with these sights sees a wrong folder. Otherwise it warns, once per host,
// about hosts whose listings differ.
func (r *roots) judge(seen map[*root]sight) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, root := range r.list {
		if s := seen[root]; root.refutes(s) {
			r.doubted[s.host.Name] = true
			return fmt.Errorf("%s on %s is not the folder that this machine and %s see: %w", root.path, s.host.Name, root.witness.host.Name, errOtherFolder)
		}
	}
	for root := range seen {
		usual := root.usual()
		for _, s := range root.sights {
			differs := s.sum != usual.sum && !s.isProof()
			if root.refutes(s) { // such a host gets an error instead, unless it was admitted before the witness answered
				differs = r.admitted[s.host.Name]
			}
			if differs && !r.doubted[s.host.Name] {
				r.doubted[s.host.Name] = true
				r.logger.Warn(fmt.Sprintf("%s has other files on %s than on %s, so jobs may give wrong results: if its disk is not mounted, stop, and mount it or leave out %[2]s",
					root.path, s.host.Name, usual.host.Name))
			}
		}
	}
	for _, s := range seen {
		r.admitted[s.host.Name] = true
	}
	return nil
}

// refutes reports whether a host has found none of its signs, although the witness has found all of its own. A
// missing mark file counts only if the witness has found a mark file.
func (r *root) refutes(s sight) bool {
	return r.witness != nil && s.signs > 0 && s.found == 0 && (r.witness.marked || !s.marked)
}

// usual returns the sight that is most likely right: the witness's sight, or else the most common non-empty sight.
func (r *root) usual() sight {
	votes := map[uint32]int{}
	for _, s := range r.sights {
		if r.witness != nil && s.host == r.witness.host {
			return s
		}
		if s.names > 0 {
			votes[s.sum]++
		}
	}
	return slices.MaxFunc(r.sights, func(a, b sight) int {
		return cmp.Or(cmp.Compare(votes[a.sum], votes[b.sum]), cmp.Compare(a.names, b.names))
	})
}

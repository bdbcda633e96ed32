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

// This file detects a host that sees a different folder at a data root than the other hosts do, for example
// because its disk is not mounted. Before each start of a worker, this machine picks file names that it sees in
// the folder, called signs. The host then looks for these names.

const (
	// othersWithin is how long the first host to check its data roots waits for the results of the other hosts.
	othersWithin = 5 * time.Second
	// To compare a data root with this machine's, a host looks for up to maxSigns of this machine's files in it.
	// The host also lists up to maxNames entries of the data root.
	maxSigns, maxNames = 20, 1000
)

// lookScript defines a shell function that takes a folder and the file names to look for. The function prints
// three numbers: how many of these files it found, the number of entries in the folder, and a checksum of the
// entries' names.
const lookScript = `look() (
	cd "$1" && shift || exit
	found=0; for sign; do [ -e "./$sign" ] && found=$((found + 1)); done
	names=$(ls -f | grep -v -e '^\.' -e '^lost+found$' | head -n %d | LC_ALL=C sort)
	echo $found $(printf %%s "$names" | grep -c '') $(printf %%s "$names" | cksum)
) 2>/dev/null`

var errOtherFolder = errors.New("is the disk mounted on all of them?")

// sight is the result of one host's check of one data root: how many of the expected files it found, and a summary
// of its listing.
type sight struct {
	host         Host
	signs, found int
	// marked means that the host looked for a newly created file. Finding that file proves that the folder is the
	// same.
	marked     bool
	names, sum uint32 // the number and the checksum of the names in the folder
}

func (s sight) isProof() bool { return s.marked && s.found > 0 }

// root is a data root that is not a URL.
type root struct {
	path     string
	readOnly bool
	witness  *sight  // the result of a host that has found all files that it looked for
	sights   []sight // the result of each host's check
}

// roots checks that all hosts see the same folders at the data roots.
type roots struct {
	logger *slog.Logger
	list   []*root
	// surveyed ends when every host has answered or failed once, or when othersWithin has passed.
	surveyed context.Context
	finish   context.CancelFunc

	mu      sync.Mutex
	awaited []Host
	// admitted has the hosts that passed the check. doubted has the hosts that seem to see a different folder. The
	// key is Host.Name.
	admitted, doubted map[string]bool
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

// check compares a host's data roots with those that this machine and the other hosts see. It returns
// errOtherFolder if the host certainly sees a wrong folder, and logs a warning if that is only likely. The
// function ask runs its first argument in the host's shell, and returns the shell's expansion of its second
// argument.
func (r *roots) check(ctx context.Context, host Host, ask func(setup, word string) (string, error)) error {
	if len(r.list) == 0 {
		return nil
	}
	// Wait for the login first, so that the temporary file from root.signs doesn't stay in a data root during a
	// slow login.
	if _, err := ask(fmt.Sprintf(lookScript, maxNames), "ready"); err != nil {
		return err
	}
	seen := map[*root]sight{}
	isProven := true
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
		// If the folder is missing on the host, the answer is empty. Skip the folder then, because the worker
		// reports that itself.
		if _, err := fmt.Sscan(answer, &s.found, &s.names, &s.sum); err == nil {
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

// signs returns file names that this machine sees in the folder, for a host to look for. It prefers to create a
// new file, because no network file system can have cached a new name as missing. The result mark is then that
// file's path, and the caller must remove the file. If the folder isn't writable, signs returns some existing
// entries.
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

// answered records the results of a host's check. For a host that has failed, the map seen is empty.
func (r *roots) answered(host Host, seen map[*root]sight) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for root, s := range seen {
		if s.signs > 0 && s.found == s.signs && (root.witness == nil || s.marked) {
			root.witness = &s
		}
		if s.names >= maxNames {
			s.sum = 0 // ignore the checksum of a truncated listing, which may differ between hosts
		}
		// Keep only each host's first listing, because later listings include files that jobs have added. An empty
		// listing is the exception: it always replaces the earlier one.
		if i := slices.IndexFunc(root.sights, func(old sight) bool { return old.host == host }); i < 0 {
			root.sights = append(root.sights, s)
		} else if s.names == 0 {
			root.sights[i] = s
		}
	}
	r.awaited = slices.DeleteFunc(r.awaited, func(h Host) bool { return h == host })
	if len(r.awaited) == 0 {
		r.finish()
	}
}

// judge evaluates the results of one host's check. It returns an error if that host sees a wrong folder. Otherwise
// it warns, once per host, about any hosts whose listings differ from the rest.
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
			// A host that certainly sees a wrong folder gets an error, not a warning. Warn only if it was admitted
			// before the evidence arrived.
			if root.refutes(s) {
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

// refutes reports whether s shows that its host sees a wrong folder. That is the case if the host found none of
// the expected files, while another host (r.witness) found all. A missing temporary file counts only if the other
// host has found such a file.
func (r *root) refutes(s sight) bool {
	return r.witness != nil && s.signs > 0 && s.found == 0 && (r.witness.marked || !s.marked)
}

// usual returns the check result that is most likely right. That is the result of a host that found all expected
// files, or else the most common non-empty listing.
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

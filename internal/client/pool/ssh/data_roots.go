package ssh

import (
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

	"github.com/millrace/millrace/internal/base/shellword"
)

// This file detects a host that sees a different folder at a data root than the other hosts do, for example because its
// disk is not mounted. Before each start of a worker, this machine picks names that it sees in the folder: a new marker
// file if the folder is writable, and otherwise some existing files. The host looks for these names.
//
// A missing name proves nothing by itself, because this machine may not share the disk with any host. So a host is
// rejected only if it finds none of the names while another host finds all of them. The coordinator warns about other
// differences between the hosts, once their workers have attached.

const (
	// otherHostsTimeout is how long the first host to check its data roots waits for the results of the other hosts.
	otherHostsTimeout = 5 * time.Second
	// To compare a data root with this machine's, a host looks for up to maxSampleFiles of this machine's files in it.
	// They are chosen from the first maxListedEntries entries.
	maxSampleFiles, maxListedEntries = 20, 1000
)

// inspectRootScript defines a shell function that takes a folder and the file names to look for. The function prints
// how many of these files it found.
const inspectRootScript = `look() (
	cd "$1" && shift || exit
	found=0; for sign; do [ -e "./$sign" ] && found=$((found + 1)); done
	echo $found
) 2>/dev/null`

var errDataRootMismatch = errors.New("is the disk mounted on all of them?")

// rootObservation is the result of one host's check of one data root: how many of the expected files it found.
type rootObservation struct {
	host                              Host
	expectedFileCount, foundFileCount int
	// usedMarkerFile means that the host looked for a newly created file. Finding that file proves that the folder is
	// the same.
	usedMarkerFile bool
}

func (o rootObservation) foundMarkerFile() bool { return o.usedMarkerFile && o.foundFileCount > 0 }

// dataRoot is a data root that is not a URL.
type dataRoot struct {
	path      string
	readOnly  bool
	fullMatch *rootObservation  // the result of a host that has found all files that it looked for
	admitted  []rootObservation // the results of the hosts that have passed the check
}

// dataRootChecker checks that all hosts see the same folders at the data roots.
type dataRootChecker struct {
	logger    *slog.Logger
	dataRoots []*dataRoot
	// waitForHostsCtx ends when every host has answered or failed once, or when otherHostsTimeout has passed.
	waitForHostsCtx     context.Context
	stopWaitingForHosts context.CancelFunc

	mu             sync.Mutex
	uncheckedHosts []Host
	suspectHosts   map[string]bool // the hosts that see a different folder, by Host.Name
}

func newDataRootChecker(config Config) *dataRootChecker {
	c := &dataRootChecker{
		logger: config.Logger, uncheckedHosts: slices.Clone(config.Hosts),
		suspectHosts: map[string]bool{},
	}
	c.waitForHostsCtx, c.stopWaitingForHosts = context.WithCancel(context.Background())
	for _, spec := range config.DataRoots {
		if path, readOnly := strings.CutSuffix(spec, ":ro"); filepath.IsAbs(path) {
			c.dataRoots = append(c.dataRoots, &dataRoot{path: path, readOnly: readOnly})
		}
	}
	return c
}

// checkHost compares a host's data roots with those that this machine and the other hosts see. It returns
// errDataRootMismatch if the host certainly sees a wrong folder. The function evalOnHost runs its first argument in the
// host's shell, and returns the shell's expansion of its second argument.
func (c *dataRootChecker) checkHost(ctx context.Context, host Host, evalOnHost func(setup, word string) (string, error)) error {
	if len(c.dataRoots) == 0 {
		return nil
	}

	// Wait for the login first, so that the temporary file from dataRoot.prepareExpectedFiles doesn't stay in a data
	// root during a slow login.
	if _, err := evalOnHost(inspectRootScript, "ready"); err != nil {
		return err
	}

	seen := map[*dataRoot]rootObservation{}
	isProven := true
	for _, root := range c.dataRoots {
		expectedFiles, markerPath := root.prepareExpectedFiles()
		output, err := evalOnHost("", `"$(look `+shellword.Quote(append([]string{root.path}, expectedFiles...)...)+`)"`)
		if markerPath != "" {
			os.Remove(markerPath)
		}
		if err != nil {
			return err
		}

		observed := rootObservation{host: host, expectedFileCount: len(expectedFiles), usedMarkerFile: markerPath != ""}
		// If the folder is missing on the host, the response is empty. Skip the folder then, because the worker
		// reports that itself.
		if _, err := fmt.Sscan(output, &observed.foundFileCount); err == nil {
			seen[root] = observed
			isProven = isProven && observed.foundMarkerFile()
		}
	}
	c.recordObservations(host, seen)

	// Unless the host has found every marker file, its results mean something only in comparison with other hosts.
	if !isProven {
		defer time.AfterFunc(otherHostsTimeout, c.stopWaitingForHosts).Stop()
		select {
		case <-c.waitForHostsCtx.Done():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return c.evaluateObservations(seen)
}

// prepareExpectedFiles returns file names that this machine sees in the folder, for a host to look for. It prefers to
// create a marker file, because no network file system can have cached a new name as missing. The caller must then
// remove markerPath. If the folder isn't writable, the names are those of some existing entries.
func (r *dataRoot) prepareExpectedFiles() (names []string, markerPath string) {
	if !r.readOnly {
		if file, err := os.CreateTemp(r.path, ".millrace-check-"); err == nil {
			file.Close()
			return []string{filepath.Base(file.Name())}, file.Name()
		}
	}

	if folder, err := os.Open(r.path); err == nil {
		defer folder.Close()
		names, _ = folder.Readdirnames(maxListedEntries)
	}
	names = slices.DeleteFunc(names, func(name string) bool { return name[0] == '.' || name == "lost+found" })
	return names[:min(len(names), maxSampleFiles)], ""
}

// recordObservations records the results of a host's check. For a host that has failed, the map seen is empty.
func (c *dataRootChecker) recordObservations(host Host, seen map[*dataRoot]rootObservation) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for root, observed := range seen {
		foundAll := observed.expectedFileCount > 0 && observed.foundFileCount == observed.expectedFileCount
		if foundAll && (root.fullMatch == nil || observed.usedMarkerFile) {
			root.fullMatch = &observed
		}
	}

	c.uncheckedHosts = slices.DeleteFunc(c.uncheckedHosts, func(h Host) bool { return h == host })
	if len(c.uncheckedHosts) == 0 {
		c.stopWaitingForHosts()
	}
}

// evaluateObservations evaluates the results of one host's check. It returns an error if that host sees a wrong folder.
// Otherwise it warns, once per host, about any hosts that were admitted before the evidence against them arrived.
func (c *dataRootChecker) evaluateObservations(seen map[*dataRoot]rootObservation) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, root := range c.dataRoots {
		if observed := seen[root]; root.provesWrongFolder(observed) {
			c.suspectHosts[observed.host.Name] = true
			return fmt.Errorf("%s on %s is not the folder that this machine and %s see: %w",
				root.path, observed.host.Name, root.fullMatch.host.Name, errDataRootMismatch)
		}
	}

	for root, observed := range seen {
		root.admitted = slices.DeleteFunc(root.admitted, func(old rootObservation) bool { return old.host == observed.host })
		for _, earlier := range root.admitted {
			if root.provesWrongFolder(earlier) && !c.suspectHosts[earlier.host.Name] {
				c.suspectHosts[earlier.host.Name] = true
				c.logger.Warn(fmt.Sprintf("%s has other files on %s than on %s, so jobs may give wrong results: "+
					"if its disk is not mounted, stop, and mount it or leave out %[2]s", root.path, earlier.host.Name, root.fullMatch.host.Name))
			}
		}
		root.admitted = append(root.admitted, observed)
	}
	return nil
}

// provesWrongFolder reports whether an observation shows that its host sees a wrong folder. That is the case if the
// host found none of the expected files, while another host (r.fullMatch) found all. A missing marker file counts only
// if the other host has found such a file.
func (r *dataRoot) provesWrongFolder(observed rootObservation) bool {
	foundNone := observed.expectedFileCount > 0 && observed.foundFileCount == 0
	return r.fullMatch != nil && foundNone && (r.fullMatch.usedMarkerFile || !observed.usedMarkerFile)
}

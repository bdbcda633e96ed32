package sources

import (
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

// A followed log may be a symbolic link, as in Kubernetes. Its rotated files then lie beside the link's target, and
// are named after that target. This file adds them to the search.

// linkedLogs are the logs whose paths are links into one folder.
type linkedLogs struct {
	targets      []*rotatedLog // the logs under the paths of their targets
	linkByTarget map[string]string
}

// findLinkedLogs returns the logs that are links within the data roots, by the target's folder. It leaves out a link
// whose target is itself one of the logs.
func (t *tailer) findLinkedLogs(logs []*rotatedLog) map[string]linkedLogs {
	byFolder := map[string]linkedLogs{}
	isLog := logPathSet(logs)
	for _, log := range logs {
		if info, err := t.source.DataRoots.Lstat(log.path); err != nil || info.Mode()&fs.ModeSymlink == 0 {
			continue
		}
		target, err := t.source.DataRoots.LinkTarget(log.path)
		if err != nil || isLog[target] {
			continue
		}

		folder := filepath.Dir(target)
		linked, exists := byFolder[folder]
		if !exists {
			linked.linkByTarget = map[string]string{}
		}
		linked.targets = append(linked.targets, &rotatedLog{path: target, sought: log.sought})
		linked.linkByTarget[target] = log.path
		byFolder[folder] = linked
	}
	return byFolder
}

// listCandidatesBehindLinks returns the candidates in the folders of the links' targets. Each gets the path that it
// would have if the link itself had been rotated. For example, if app.log links to pod/0.log, pod/0.log.1 counts as
// app.log.1.
func (s *rotationSearch) listCandidatesBehindLinks(links map[string]linkedLogs) (all []*candidateFile, _ error) {
	for _, folder := range slices.Sorted(maps.Keys(links)) {
		candidates, err := s.listCandidates(folder, links[folder].targets)
		if err != nil {
			return nil, err
		}
		for _, c := range candidates {
			c.path = links[folder].pathBesideLink(c.path)
		}
		all = append(all, candidates...)
	}
	return all, nil
}

// withCandidatesBehindLinks adds the candidates behind links to those in the links' own folder. If a target lies in that
// folder, a file may be in both lists. It then counts under its path beside the link, unless its own name shows it to be
// a rotated file of one of the logs.
func withCandidatesBehindLinks(candidates, behindLinks []*candidateFile, logs []*rotatedLog) []*candidateFile {
	isLog := logPathSet(logs)
	byPath := map[string]*candidateFile{}
	for _, c := range candidates {
		byPath[c.path] = c
	}

	for _, c := range behindLinks {
		path := c.listing.GetPath()
		isRotatedLog := func(log string) bool { return isLog[log] && isRotationName(path, log) }
		if same := byPath[path]; same == nil {
			candidates = append(candidates, c)
		} else if !slices.ContainsFunc(namesBeforeRotation(path), isRotatedLog) {
			same.path = c.path
		}
	}
	return candidates
}

// pathBesideLink gives a target or one of its rotated files the corresponding name beside the link. It returns other
// paths unchanged.
func (l linkedLogs) pathBesideLink(path string) string {
	for _, target := range append(namesBeforeRotation(path), path) {
		link := l.linkByTarget[target]
		if link == "" {
			continue
		}
		if suffix, hasPrefix := strings.CutPrefix(path, target); hasPrefix {
			return link + suffix
		}
		if isRotationName(path, target) { // the date or counter is before the extension, as in 0-20270105.log
			generation, _ := logGeneration(path, target)
			_, plain := jobspec.CutCompressionSuffix(path)
			extension := filepath.Ext(link)
			return strings.TrimSuffix(link, extension) + "-" + generation + extension + path[len(plain):]
		}
	}
	return path
}

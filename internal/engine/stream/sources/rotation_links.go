package sources

import (
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
)

// A followed log may be a symbolic link into another folder, as in Kubernetes. Its rotated files then lie beside the
// link's target, and are named after that target. This file adds them to the search.

// linkedLogs are the logs whose paths are links into one folder.
type linkedLogs struct {
	targets      []*rotatedLog // the logs under the paths of their targets
	linkByTarget map[string]string
}

// findLinkedLogs returns the logs that are links into other folders within the data roots, by the target's folder.
func (t *tailer) findLinkedLogs(logs []*rotatedLog) map[string]linkedLogs {
	byFolder := map[string]linkedLogs{}
	for _, log := range logs {
		if info, err := t.source.DataRoots.Lstat(log.path); err != nil || info.Mode()&fs.ModeSymlink == 0 {
			continue
		}
		target, err := t.source.DataRoots.Real(log.path)
		folder := filepath.Dir(target)
		if err != nil || folder == filepath.Dir(log.path) {
			continue
		}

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

// pathBesideLink replaces the target with which a path begins, if any, by the path of its link.
func (l linkedLogs) pathBesideLink(path string) string {
	for _, target := range append(namesBeforeRotation(path), path) {
		if suffix, hasPrefix := strings.CutPrefix(path, target); hasPrefix && l.linkByTarget[target] != "" {
			return l.linkByTarget[target] + suffix
		}
	}
	return path
}

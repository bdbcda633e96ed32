package main

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"hash/maphash"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// This file contains plain Go programs that do the same work as the Go functions in scripts/bench/functions: a word
// count and a CPU-bound hash. They use all cores, so they show what the work costs without an engine.

// forEachFileInParallel calls do for every file of a glob, on all cores.
func forEachFileInParallel(pattern string, do func(i int, path string) error) error {
	paths, err := filepath.Glob(pattern)
	if err != nil {
		return err
	}

	next := make(chan int)
	errs := make([]error, len(paths))
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for i := range next {
				errs[i] = do(i, paths[i])
			}
		})
	}

	for i := range paths {
		next <- i
	}
	close(next)
	workers.Wait()
	return errors.Join(errs...)
}

func forEachLine(path string, do func(line []byte)) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	s := bufio.NewScanner(f)
	s.Buffer(make([]byte, 1<<20), 1<<20)
	for s.Scan() {
		do(s.Bytes())
	}
	return s.Err()
}

// shardCount is the number of maps into which each goroutine splits its word counts, so that the maps can be
// merged in parallel.
const shardCount = 16

// wordCountShard holds one goroutine's word counts for one shard. The map gives a word's index in the slices, so
// counting a known word allocates nothing.
type wordCountShard struct {
	indexByWord map[string]int
	words       []string
	counts      []int64
}

func (c *wordCountShard) add(word []byte, n int64) {
	index, ok := c.indexByWord[string(word)]
	if !ok {
		index = len(c.counts)
		text := string(word)
		c.indexByWord[text] = index
		c.words = append(c.words, text)
		c.counts = append(c.counts, 0)
	}
	c.counts[index] += n
}

// countWords counts the words in the files that match pattern, and prints the counts in sorted order. Each
// goroutine counts into its own maps (shards), and a word's hash selects the shard. The shards are then
// merged in parallel.
func countWords(pattern string) error {
	// A goroutine borrows a set of shards for each file, so the maps need no locks.
	var seed = maphash.MakeSeed()
	idle := make(chan *[shardCount]wordCountShard, runtime.GOMAXPROCS(0))
	for range cap(idle) {
		var all [shardCount]wordCountShard
		for i := range all {
			all[i].indexByWord = map[string]int{}
		}
		idle <- &all
	}

	err := forEachFileInParallel(pattern, func(_ int, path string) error {
		mine := <-idle
		defer func() { idle <- mine }()
		return forEachLine(path, func(line []byte) {
			for word := range bytes.FieldsSeq(line) {
				mine[maphash.Bytes(seed, word)%shardCount].add(word, 1)
			}
		})
	})
	if err != nil {
		return err
	}

	close(idle)
	var each []*[shardCount]wordCountShard
	for all := range idle {
		each = append(each, all)
	}
	return printCounts(mergeShards(each))
}

// mergeShards adds up the counts of all goroutines and sorts each shard.
func mergeShards(each []*[shardCount]wordCountShard) [][]wordCount {
	var group sync.WaitGroup
	sorted := make([][]wordCount, shardCount)
	limit := make(chan bool, runtime.GOMAXPROCS(0))
	for shard := range sorted {
		limit <- true
		group.Go(func() {
			defer func() { <-limit }()
			total := &each[0][shard]
			for _, other := range each[1:] {
				for index, word := range other[shard].words {
					total.add([]byte(word), other[shard].counts[index])
				}
				other[shard] = wordCountShard{}
			}
			for index, word := range total.words {
				sorted[shard] = append(sorted[shard], wordCount{word, total.counts[index]})
			}
			total.indexByWord = nil
			slices.SortFunc(sorted[shard], func(a, b wordCount) int { return strings.Compare(a.word, b.word) })
		})
	}
	group.Wait()
	return sorted
}

type wordCount struct {
	word  string
	count int64
}

// printCounts merges the sorted shards, and prints them.
func printCounts(shards [][]wordCount) error {
	w := bufio.NewWriterSize(os.Stdout, 1<<20)
	for {
		smallest := -1
		for i, shard := range shards {
			if len(shard) > 0 && (smallest < 0 || shard[0].word < shards[smallest][0].word) {
				smallest = i
			}
		}
		if smallest < 0 {
			return w.Flush()
		}
		first := shards[smallest][0]
		shards[smallest] = shards[smallest][1:]
		w.WriteString(first.word)
		w.WriteByte('\t')
		w.Write(strconv.AppendInt(w.AvailableBuffer(), first.count, 10))
		w.WriteByte('\n')
	}
}

// hashLines hashes each line of the matching files twenty times with SHA-256, and prints the hashes in input
// order.
func hashLines(pattern string) error {
	paths, _ := filepath.Glob(pattern)
	outputs := make([]bytes.Buffer, len(paths))
	err := forEachFileInParallel(pattern, func(i int, path string) error {
		var text [2*sha256.Size + 1]byte
		text[len(text)-1] = '\n'
		return forEachLine(path, func(line []byte) {
			sum := sha256.Sum256(line)
			for range 19 {
				sum = sha256.Sum256(sum[:])
			}
			hex.Encode(text[:], sum[:])
			outputs[i].Write(text[:])
		})
	})

	for i := range outputs {
		if _, writeErr := outputs[i].WriteTo(os.Stdout); writeErr != nil {
			return writeErr
		}
	}
	return err
}

package python

import (
	"crypto/sha256"
	"fmt"
	"sync"
)

const (
	// maxCompiled is the number of compiled runners that a worker caches.
	maxCompiled = 64
	// maxCompiledBytes is the size of the largest runner that is cached. A usual one takes about 100 KiB.
	maxCompiledBytes = 512 << 10
)

// compiledRunners caches the runner's bytecode, because compiling the runner takes longer than starting Python.
//
// A new process runs boot.py, which receives the runner's source and any cached bytecode. If there is no bytecode for
// its version of Python, it compiles the source and returns the result in its first frame. The cache is in the worker's
// memory and accepts only that frame, which precedes the job's module, so a function can't change an entry.
//
// However, a job can run code even earlier, for example with a sitecustomize module on its PYTHONPATH. The key
// therefore covers everything with which a job can influence Python's start: see runnerKey.
var compiledRunners = runnerCache{code: map[runnerKey][]byte{}}

// runnerKey identifies the processes that may share bytecode.
type runnerKey struct {
	user    string
	uploads string            // the job's own folder of uploaded programs, if any
	start   [sha256.Size]byte // a hash of the interpreter's path, the variables, the requirements and the runner's source
}

// runnerKey returns the key for a process that the batch starts.
func (t *talk) runnerKey() runnerKey {
	start := fmt.Appendf(nil, "%q %q %q %s", t.interpreter, t.options.GetEnv(), t.options.GetRequirements(), t.runner)
	key := runnerKey{user: t.user, start: sha256.Sum256(start)}
	if t.attempt.Programs != nil {
		key.uploads, _ = t.attempt.Programs() // after an error, the process wouldn't have started
	}
	return key
}

type runnerCache struct {
	mu   sync.Mutex
	code map[runnerKey][]byte
}

func (c *runnerCache) get(key runnerKey) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.code[key]
}

// put stores bytecode, unless it is empty or too large. A full cache starts over, since a miss costs only milliseconds.
func (c *runnerCache) put(key runnerKey, code []byte) {
	if len(code) == 0 || len(code) > maxCompiledBytes {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.code) >= maxCompiled {
		clear(c.code)
	}
	c.code[key] = code
}

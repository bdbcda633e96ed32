// Package storage has no code of its own. Its subpackages keep what must outlive a process.
//
//	bookmark  what incremental jobs and streams have done
//	store     immutable objects, in a folder, in a bucket or in memory
//	bucket    S3, Google Cloud Storage, Azure and web servers
package storage

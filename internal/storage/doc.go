// Package storage groups the packages that keep data which must outlive a process. It has no code of its own.
//
//	bookmark  records the progress of incremental jobs and streams
//	store     keeps immutable objects in a folder, in a bucket or in memory
//	bucket    accesses S3, Google Cloud Storage, Azure and web servers
//
// All of these belong to a worker's core, except for bucket/clients. That package is the buckets driver, whose 2,800
// lines link 35 modules.
package storage

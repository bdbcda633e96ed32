// Package access groups the packages that limit what a job may touch on a worker. It has no code of its own.
//
//	dataroots   confines a job's files to the data roots
//	sandboxdir  confines the worker's access to the folders that it lends to a program
//	netpolicy   confines connections to the allowed addresses, and each secret to its address
//	temp        creates temporary folders, and removes those of crashed processes
package access

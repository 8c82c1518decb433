package kv

import (
	"context"

	"google.golang.org/grpc/codes"

	"dynamo.rs/kv/internal/pb"
)

// probeKey is read when any key will do. Applications are unlikely to use it, so no value is transferred.
const probeKey = "\x00"

// Get reads a key of any data type. An absent key is not an error.
func (c *Client) Get(ctx context.Context, key string) (Found, error) {
	return c.read(ctx, "get", key)
}

// GetLinearizable is like [Client.Get], but returns the latest conditional write of the key that has taken
// effect, and its [Found.FencingToken]. It needs a majority of the key's primaries, and ignores the read
// quorums.
func (c *Client) GetLinearizable(ctx context.Context, key string) (found Found, err error) {
	err = c.do(ctx, "get_linearizable", key, func(o *operation) error {
		reply, err := o.getWith(&methodGetLinearizable, key)
		found = foundOf(key, reply)
		return err
	})
	return found, err
}

func (c *Client) read(ctx context.Context, name, key string) (found Found, err error) {
	err = c.do(ctx, name, key, func(o *operation) error {
		reply, err := o.get()
		found = foundOf(key, reply)
		return err
	})
	return found, err
}

// Put replaces the key's values. With [Seen], it replaces only the values that were read.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (found Found, err error) {
	w := newWrite(options...)
	err = c.doWrite(ctx, "put", key, w, func(o *operation) error {
		if w.seen != nil {
			found, err = o.put(value, w.seen.Context, w)
		} else {
			found, err = o.overwrite(value, w)
		}
		return err
	})
	return found, err
}

// Add is a blind write: it does not read the key first. The value becomes a sibling of existing values, except in a
// [LastWriteWins] bucket.
func (c *Client) Add(ctx context.Context, key string, value []byte, options ...WriteOption) (found Found, err error) {
	w := newWrite(options...)
	err = c.doWrite(ctx, "add", key, w, func(o *operation) error {
		found, err = o.put(value, nil, w)
		return err
	})
	return found, err
}

// Delete deletes all values of a key, or with [Seen] only the values that were read. An absent key is not an error.
func (c *Client) Delete(ctx context.Context, key string, options ...WriteOption) error {
	w := newWrite(options...)
	return c.do(ctx, "delete", key, func(o *operation) error {
		request := o.deleteRequest(key, w.id)
		if w.seen != nil {
			request.Force, request.Context = false, w.seen.Context
			if len(request.Context) == 0 {
				// The read found that the key never existed.
				return nil
			}
		}
		reply, err := methodDelete.write(o, request, w.id, &request.Attempt)
		o.observe(reply.GetInfo())
		if err != nil && o.last.code == codes.NotFound {
			return nil
		}
		return err
	})
}

// deleteRequest builds a request that deletes all values of a key.
func (o *operation) deleteRequest(key string, id *writeID) *pb.DeleteRequest {
	request := &pb.DeleteRequest{
		Bucket: o.client.bucket, Key: []byte(key), Force: true, OpId: id.bytes, BucketVersion: o.policyVersion(),
	}
	request.W, request.Pw, request.Dw = o.client.quorum.forWrite()
	return request
}

func (o *operation) getRequest(key string) *pb.GetRequest {
	request := &pb.GetRequest{Bucket: o.client.bucket, Key: []byte(key), AbsentOk: true, BucketVersion: o.policyVersion()}
	request.R, request.Pr = o.client.quorum.forRead()
	return request
}

// get reads the operation's key.
func (o *operation) get() (*pb.GetResponse, error) { return o.getKey(o.key) }

func (o *operation) getKey(key string) (*pb.GetResponse, error) { return o.getWith(&methodGet, key) }

// getWith reads a key with the method Get or GetLinearizable.
func (o *operation) getWith(method *method[pb.GetRequest, pb.GetResponse], key string) (*pb.GetResponse, error) {
	request := o.getRequest(key)
	request.ReplyBytesMax = replyBytesMax
	reply, err := method.call(o, key, request)
	if err != nil {
		return nil, err
	}
	o.observe(reply.GetInfo())
	return reply, nil
}

// getPlain reads the operation's key, and fails with ErrInvalid if the key holds only a CRDT.
func (o *operation) getPlain() (*pb.GetResponse, error) {
	reply, err := o.get()
	if err == nil && hasOnlyCRDT(reply) {
		return nil, o.newError(ErrInvalid, notPlainMessage)
	}
	return reply, err
}

func hasOnlyCRDT(reply *pb.GetResponse) bool {
	return reply.GetTyped() != nil && len(reply.GetVersions()) == 0
}

// overwrite writes a value that supersedes all siblings of the operation's key.
func (o *operation) overwrite(value []byte, w *write) (Found, error) {
	request := &pb.OverwriteRequest{Put: o.putRequest(o.key, value, nil, w)}
	request.R, request.Pr = o.client.quorum.forRead()
	reply, err := methodOverwrite.write(o, request, w.id, &request.Put.Attempt)
	if err != nil {
		return Found{}, err
	}
	o.recordWrite(reply.GetInfo())
	return writeResult(o.key, value, reply), nil
}

func (o *operation) putRequest(key string, value, causalContext []byte, w *write) *pb.PutRequest {
	request := &pb.PutRequest{
		Bucket: o.client.bucket, Key: []byte(key), Value: value, Context: causalContext, OpId: w.id.bytes,
		TtlMs: milliseconds(w.ttl), ExpiresAtMs: w.expiresAtMs, DefaultExpiresAtMs: w.defaultExpiresAtMs,
		BucketVersion: o.policyVersion(),
	}
	request.W, request.Pw, request.Dw = o.client.quorum.forWrite()
	return request
}

func (o *operation) put(value, causalContext []byte, w *write) (Found, error) {
	request := o.putRequest(o.key, value, causalContext, w)
	reply, err := methodPut.write(o, request, w.id, &request.Attempt)
	if err != nil {
		return Found{}, err
	}
	o.recordWrite(reply.GetInfo())
	return writeResult(o.key, value, reply), nil
}

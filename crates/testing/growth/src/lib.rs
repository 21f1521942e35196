//! Has only tests, in `tests/it`: the cost of an object must grow no faster than its size. They have a binary of their
//! own because they replace its allocator.

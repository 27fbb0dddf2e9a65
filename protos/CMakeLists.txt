# Generates akv.v1 from protos/akv/v1 and the etcd subset that controlplane/etcd owns, into <build>/gen.
set(gen ${CMAKE_BINARY_DIR}/gen)
file(GLOB akv_protos CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/akv/v1/*.proto)
set(etcd_proto ${CMAKE_SOURCE_DIR}/controlplane/etcd/etcd.proto)
set(stamp ${CMAKE_CURRENT_BINARY_DIR}/protos.stamp)
add_custom_command(
  OUTPUT ${stamp}
  COMMAND ${CMAKE_COMMAND} -E rm -rf ${gen}
  COMMAND ${Python_EXECUTABLE} ${CMAKE_SOURCE_DIR}/tools/protogen.py ${CMAKE_SOURCE_DIR} ${gen}
  COMMAND ${CMAKE_COMMAND} -E touch ${stamp}
  DEPENDS ${akv_protos} ${etcd_proto} ${CMAKE_SOURCE_DIR}/tools/protogen.py
          ${CMAKE_SOURCE_DIR}/pyproject.toml  # pins the version of protoc
  COMMENT "Generating protobuf modules")
add_custom_target(akv_protos ALL DEPENDS ${stamp})
install(DIRECTORY ${gen}/akv/v1 ${gen}/akv/etcd DESTINATION ${python_root}/akv)

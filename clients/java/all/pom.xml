<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>rs.dynamo</groupId>
    <artifactId>dynamo-kv-parent</artifactId>
    <version>0.1.0</version>
  </parent>
  <artifactId>dynamo-kv-all</artifactId>
  <description>The client in one jar, with gRPC, Netty and protobuf shaded</description>

  <dependencies>
    <!-- Optional, so that the shaded classes are not also a transitive dependency. -->
    <dependency>
      <groupId>rs.dynamo</groupId><artifactId>dynamo-kv</artifactId><version>${project.version}</version>
      <optional>true</optional>
    </dependency>
    <!-- A shaded protobuf cannot conflict with the application's, so this jar has the latest release. -->
    <dependency>
      <groupId>com.google.protobuf</groupId><artifactId>protobuf-java</artifactId><version>4.37.1</version>
      <optional>true</optional>
    </dependency>
  </dependencies>

  <build>
    <plugins>
      <plugin>
        <artifactId>maven-shade-plugin</artifactId><version>3.6.2</version>
        <executions><execution><goals><goal>shade</goal></goals></execution></executions>
        <configuration>
          <createDependencyReducedPom>false</createDependencyReducedPom>
          <artifactSet>
            <!-- Annotations are not needed at run time. -->
            <excludes>
              <exclude>*:*annotations</exclude><exclude>*:jsr305</exclude><exclude>*:jspecify</exclude>
            </excludes>
          </artifactSet>
          <relocations>
            <relocation><pattern>io.grpc</pattern><shadedPattern>rs.dynamo.kv.shaded.io.grpc</shadedPattern></relocation>
            <relocation><pattern>io.perfmark</pattern><shadedPattern>rs.dynamo.kv.shaded.io.perfmark</shadedPattern></relocation>
            <relocation><pattern>com.google</pattern><shadedPattern>rs.dynamo.kv.shaded.com.google</shadedPattern></relocation>
          </relocations>
          <filters>
            <!-- Without its native libraries, Netty uses the sockets of the JDK. -->
            <filter>
              <artifact>*:*</artifact>
              <includes>
                <include>rs/**</include><include>io/**</include><include>com/**</include>
                <include>META-INF/services/io.grpc.*</include>
                <include>META-INF/LICENSE*</include><include>META-INF/NOTICE*</include><include>META-INF/license/**</include>
              </includes>
            </filter>
          </filters>
          <transformers>
            <transformer implementation="org.apache.maven.plugins.shade.resource.ServicesResourceTransformer"/>
            <transformer implementation="org.apache.maven.plugins.shade.resource.ManifestResourceTransformer">
              <manifestEntries><Automatic-Module-Name>rs.dynamo.kv</Automatic-Module-Name></manifestEntries>
            </transformer>
          </transformers>
        </configuration>
      </plugin>
    </plugins>
  </build>
</project>
